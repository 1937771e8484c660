//! Tests of the typed Rust client. Each test starts its own broker. tests/client/test_rust_client.py runs the scenarios
//! that also apply to the Python server.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamcast_client::Client;

mod arrow;
mod http;
mod publish;
mod security;
mod subscribe;

const CONFIG: &str = r#"
[[stream]]
name = "items"
exactly_once = true
key = ["kind"]
schema.properties = { id = { type = "integer" }, kind = { type = "string" } }
schema.required = ["id", "kind"]

[[stream]]
name = "short"
durable = true
max_replay = 1

[[stream]]
name = "small"
exactly_once = true
schema.properties = { id = { type = "integer" }, kind = { type = "string" } }
schema.required = ["id", "kind"]
limits.max_message_bytes = 300
"#;

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Item {
    id: u64,
    kind: String,
}

fn item(id: u64) -> Item {
    Item { id, kind: if id.is_multiple_of(2) { "even" } else { "odd" }.to_owned() }
}

/// A broker child process on a free port, killed on drop.
struct BrokerProcess {
    child: Child,
    directory: tempfile::TempDir,
    address: String,
}

impl BrokerProcess {
    /// Kills the broker with SIGKILL and restarts it on the same port.
    fn restart(&mut self) {
        self.kill();
        self.child = serve(self.directory.path(), &self.address).0;
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    fn cursor(&self) -> PathBuf {
        self.directory.path().join("cursor")
    }

    fn saved_offset(&self) -> u64 {
        std::fs::read_to_string(self.cursor()).expect("a cursor file").trim().parse().expect("an offset")
    }
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Starts a broker and returns it with the address that it listens on.
fn serve(directory: &Path, address: &str) -> (Child, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamcast-uring"));
    command.current_dir(directory).args(["--cores", "0", "--log", "error", "--listen", address]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("the program runs");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("an output")).read_line(&mut line).expect("a line");
    (child, format!("127.0.0.1:{}", line.trim().rsplit_once(':').expect("a port").1))
}

/// Runs `test` against a new broker, with a timeout that only ends a test that hangs.
fn with_broker(test: impl AsyncFnOnce(&mut BrokerProcess, Client) -> Outcome) {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("streamcast.toml"), CONFIG).expect("a file");
    let (child, address) = serve(directory.path(), "127.0.0.1:0");
    let mut broker = BrokerProcess { child, directory, address };
    let client = Client::new(&format!("ws://{}", broker.address)).expect("a valid URL");
    let limited = async { tokio::time::timeout(Duration::from_secs(120), test(&mut broker, client)).await };
    tokio::runtime::Runtime::new().expect("a runtime").block_on(limited).expect("no timeout").expect("no error");
}
