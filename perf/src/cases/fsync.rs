//! The `fsync` case: measures the latency of a write plus fdatasync on the data root's filesystem.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner};
use crate::latency::LatencyRecorder;
use crate::results::BenchmarkCaseResult;
use crate::scenario::FsyncBenchmark;
use crate::server::{AgentClient, AgentRequest};
use crate::{affinity, clock};

/// Size of the file region that the fsync benchmark rewrites cyclically when it overwrites instead of appending.
const RING_BYTES: u64 = 4 << 20;

/// Runs the fsync benchmark on the server's machine: locally, or through the remote benchmark agent if one is
/// configured.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &FsyncBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let case = FsyncBenchmark { measure_s: runner.seconds(case.measure_s), ..case.clone() };
    let cores = runner.options.run.server_cores.clone();
    let outcome = match &runner.options.agent {
        None => measure_fsync(&case, &runner.options.data, &cores)?,
        Some(command) => AgentClient::run(command)?.send_request(&AgentRequest::Fsync { case, cores })?,
    };
    Ok(BenchmarkCaseResult { peer: peer.to_owned(), ..outcome })
}

/// Repeats write and fdatasync on a temporary file in `data`, on a thread pinned to `cores`.
///
/// # Errors
///
/// Fails if pinning fails or the file cannot be written.
pub(crate) fn measure_fsync(
    case: &FsyncBenchmark,
    data: &Path,
    cores: &[usize],
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let path = data.join(format!("{}-fdatasync", std::process::id()));
    let length_ns = clock::seconds_ns(case.measure_s);
    fs::create_dir_all(data).map_err(|error| BenchmarkCaseError::Io("cannot create the data directory", error))?;
    // The writes run pinned to the server's cores. Do them on a separate thread so that the calling thread stays pinned
    // to the load generator's cores.
    let job = || -> std::io::Result<(LatencyRecorder, f64)> {
        affinity::pin(cores)?;
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(&path)?;
        let block = vec![0x5a; case.bytes as usize];
        if case.overwrite {
            file.write_all_at(&vec![0; RING_BYTES as usize + block.len()], 0)?;
            file.sync_all()?;
        }
        let mut recorder = LatencyRecorder::default();
        recorder.open(0..u64::MAX);
        let begin = clock::now_ns();
        let mut at = 0;
        let mut before = begin;
        while before - begin < length_ns {
            file.write_all_at(&block, at)?;
            file.sync_data()?;
            at += block.len() as u64;
            if case.overwrite {
                at %= RING_BYTES;
            }
            let now = clock::now_ns();
            recorder.record(before, now);
            before = now;
        }
        Ok((recorder, (before - begin) as f64 / 1e9))
    };
    let result = std::thread::scope(|scope| scope.spawn(job).join());
    let _ = fs::remove_file(&path);
    let result = result.map_err(|_| BenchmarkCaseError::Failed("the fsync thread panicked".into()))?;
    let (recorder, seconds) =
        result.map_err(|error| BenchmarkCaseError::Io("cannot write to the data directory", error))?;
    let mut outcome = BenchmarkCaseResult::new(&case.name, "");
    outcome.set("syncs_per_s", recorder.count() as f64 / seconds);
    outcome.set_distribution("", recorder.distribution("fdatasync"));
    Ok(outcome)
}
