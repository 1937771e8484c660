//! Servers on another machine. There `streamcast-perf agent` starts and watches them; it is asked in lines of JSON over its
//! standard input and output, so whatever runs a command there is enough, and nothing listens but the server.

use std::cell::RefCell;
use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::script::Peer;
use crate::scenario::Fsync;

/// What an agent is asked, and what it answers. It has one server at most, which it stops when its input ends.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Question {
    /// Its [`Host`](crate::host::Host), if that has these cores.
    Host { cores: Vec<usize> },
    /// The [`Outcome`](crate::results::Outcome) of synced writes to its disk.
    Fsync { case: Fsync, cores: Vec<usize> },
    /// [`Started`]. The fields are those of a [`StartRequest`](super::StartRequest).
    Start { name: String, cores: Vec<usize>, streams: Value, stream: String, fanout: bool, patience_s: f64 },
    /// The [`Usage`](super::Usage) of its server.
    Usage,
    /// The [`Memory`](super::Memory) of its server.
    Memory,
    /// Whether its server runs.
    IsRunning,
    /// The end of its server's log.
    LogTail,
}

/// A server that an agent has started.
#[derive(Debug, Serialize, Deserialize)]
pub struct Started {
    pub peer: Peer,
    pub address: SocketAddr,
    /// From exec to the first greeting over there, in milliseconds.
    pub greeting_ms: f64,
    /// What is in the file that `peer.tls` names.
    pub certificate: Option<String>,
}

/// Why an agent has no answer.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{why}")]
pub struct Refusal {
    pub why: String,
    /// Whether the peer is not installed there, or cannot do this.
    pub is_unavailable: bool,
}

/// Why nothing is known from the other machine.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("cannot run the agent `{0}`: {1}")]
    Run(String, io::Error),
    #[error("the agent `{0}` ended without an answer; it has to run `streamcast-perf agent` on the server's machine")]
    Ended(String),
    #[error(
        "the agent `{command}` said `{line}`; it has to be a `streamcast-perf agent` of this build, and alone on its output"
    )]
    Garbled { command: String, line: String },
    #[error("on the server's machine: {0}")]
    Refused(#[from] Refusal),
}

/// A running agent.
pub struct Agent {
    command: String,
    child: Child,
    answers: RefCell<BufReader<ChildStdout>>,
}

impl Agent {
    /// Has the shell run `command`.
    ///
    /// # Errors
    /// When there is no shell. A command that fails is noticed at the first question.
    pub fn run(command: &str) -> Result<Self, AgentError> {
        let shell = Command::new("sh").args(["-c", command]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = shell.map_err(|error| AgentError::Run(command.to_owned(), error))?;
        // panics: it was asked for just now.
        let answers = RefCell::new(BufReader::new(child.stdout.take().expect("a pipe")));
        Ok(Self { command: command.to_owned(), child, answers })
    }

    /// Asks, and waits for the answer.
    ///
    /// # Errors
    /// When the agent is gone, is none, or refuses.
    pub fn ask<T: DeserializeOwned>(&self, question: &Question) -> Result<T, AgentError> {
        if let (Some(mut input), Ok(line)) = (self.child.stdin.as_ref(), serde_json::to_string(question)) {
            // What one that has ended said before tells more than a broken pipe.
            let _ = input.write_all((line + "\n").as_bytes());
        }
        let mut line = String::new();
        if !matches!(self.answers.borrow_mut().read_line(&mut line), Ok(1..)) {
            return Err(AgentError::Ended(self.command.clone()));
        }
        let answer: Result<T, Refusal> = serde_json::from_str(&line).map_err(|_| AgentError::Garbled {
            command: self.command.clone(),
            line: line.trim().chars().take(200).collect(),
        })?;
        Ok(answer?)
    }
}

impl Drop for Agent {
    /// Waiting closes its input first, so its server is gone afterwards, and the next one has the cores.
    fn drop(&mut self) {
        let _ = self.child.wait();
    }
}
