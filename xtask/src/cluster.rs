//! `cargo xtask cluster`: runs a replication group on loopback, for trying a failover by hand.

use crate::job::{Result, SubprocessJob, TaskError};
use crate::{pytest, setup};

/// Builds the broker, installs the other servers, and runs tests/cluster/local.py with `args` until Ctrl-C.
pub(crate) fn run(args: &[&str]) -> Result {
    let job = SubprocessJob::interactive();
    pytest::build_broker_and_venv(&job)?;
    setup::ensure_server(&job, "haproxy")?;
    let mut python = setup::command(setup::venv().join("bin/python"));
    python
        .args(["-m", "cluster.local"])
        .args(args)
        .env("PYTHONPATH", "tests:tests/conformance")
        .env("STREAMCAST_BIN", pytest::broker_binary());
    match job.run(&mut python) {
        Err(TaskError::Interrupted) => Ok(()),
        result => result,
    }
}
