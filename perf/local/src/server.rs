//! Starts the servers on Unix sockets.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use streamcast_client::StreamAddress;
use tempfile::TempDir;

use crate::{Result, STREAM};

const SCHEMA: &str = r#"{"properties":{"time":{"type":"integer"},"symbol":{"type":"string"},"venue":{"type":"string"},"price":{"type":"number"},"size":{"type":"integer"},"side":{"type":"string"},"trade_id":{"type":"integer"}},"required":["time","symbol","venue","price","size","side","trade_id"]}"#;

/// A running server, which is killed on drop.
pub(crate) struct Server {
    process: Child,
    pub(crate) socket: PathBuf,
    _directory: TempDir,
}

impl Server {
    /// Starts a broker on `core`. It spins if it has a `background_core`, which its idle threads then get.
    pub(crate) fn broker(binary: &Path, core: usize, background_core: Option<usize>) -> Result<Self> {
        Self::start(|directory, socket| {
            let config = directory.join("streamcast.toml");
            std::fs::write(&config, format!("[[stream]]\nname = '{STREAM}'\ndurable = false\nschema = '{SCHEMA}'\n"))?;
            let mut command = Command::new("taskset");
            command.args(["-c", &format!("{core},{}", background_core.unwrap_or(core))]).arg(binary);
            command.args(["--listen", "127.0.0.1:0", "--cores", &core.to_string(), "--unix-socket"]).arg(socket);
            command.arg("--root").arg(directory.join("root")).arg("--config").arg(config);
            if let Some(core) = background_core {
                command.args(["--busy-poll", "--background-cores", &core.to_string()]);
            }
            Ok(command)
        })
    }

    pub(crate) fn redis(core: usize) -> Result<Self> {
        Self::start(|_, socket| {
            let mut command = Command::new("taskset");
            command
                .args(["-c", &core.to_string(), "redis-server", "--port", "0", "--save", "", "--unixsocket"])
                .arg(socket);
            Ok(command)
        })
    }

    fn start(command: impl FnOnce(&Path, &Path) -> Result<Command>) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let socket = directory.path().join("socket");
        let process = command(directory.path(), &socket)?.stdout(Stdio::null()).spawn()?;
        let mut server = Self { process, socket, _directory: directory };
        while UnixStream::connect(&server.socket).is_err() {
            if let Some(status) = server.process.try_wait()? {
                return Err(format!("the server ended with {status}").into());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(server)
    }

    pub(crate) fn url(&self, scheme: &str, query: &str) -> Result<StreamAddress> {
        Ok(StreamAddress::parse(&format!("{scheme}://{}:/{STREAM}{query}", self.socket.display()))?)
    }

    /// Returns the CPU time of all the server's threads.
    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        let mut nanos = 0;
        for task in std::fs::read_dir(format!("/proc/{}/task", self.process.id()))? {
            let times = std::fs::read_to_string(task?.path().join("schedstat"))?;
            nanos += times.split(' ').next().unwrap_or_default().parse::<u64>()?;
        }
        Ok(Duration::from_nanos(nanos))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both fail only if the process has ended.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
