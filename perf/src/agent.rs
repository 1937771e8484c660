//! `streamcast-perf agent`: what a run does on the server's machine when the generator is on another one.

use std::io::{self, BufRead, Write};
use std::net::IpAddr;
use std::path::PathBuf;

use serde::Serialize;
use serde_json::Value;

use crate::affinity;
use crate::cells::{CellError, synced_writes};
use crate::host::Host;
use crate::server::{Question, Refusal, Server, StartRequest, Started, clear_leftovers};

/// Where an agent keeps its servers.
#[derive(Debug, Clone)]
pub struct Place {
    /// The address that they listen on, and that the generator connects to.
    pub address: IpAddr,
    /// Directory of peer scripts.
    pub scripts: PathBuf,
    /// Directory for data roots.
    pub data: PathBuf,
}

/// Answers every line of `questions`. When they end, the server is stopped and its data are deleted.
///
/// # Errors
/// When the directory for data cannot be made, or the other side cannot be read or written to.
pub fn serve(place: &Place, questions: impl BufRead, mut answers: impl Write) -> io::Result<()> {
    std::fs::create_dir_all(&place.data)?;
    clear_leftovers(&place.data);
    affinity::raise_open_files();
    let mut server = None;
    for line in questions.lines() {
        let answer = serde_json::from_str(&line?)
            .map_err(|error| CellError::Failed(format!("its agent is of another build: {error}")))
            .and_then(|question| answer(place, &mut server, question))
            .map_err(|error| Refusal { why: error.to_string(), is_unavailable: error.is_unavailable() });
        writeln!(answers, "{}", serde_json::to_string(&answer)?)?;
        answers.flush()?;
    }
    Ok(())
}

fn answer(place: &Place, server: &mut Option<Server>, question: Question) -> Result<Value, CellError> {
    match (question, server) {
        (Question::Host { cores }, _) => {
            affinity::pin(&cores)
                .map_err(|error| CellError::Failed(format!("cannot pin to cores {cores:?}: {error}")))?;
            told(Host::look(&place.data))
        }
        (Question::Fsync { case, cores }, _) => told(synced_writes(&case, &place.data, &cores)?),
        (Question::Start { name, cores, streams, stream, fanout, patience_s }, server @ None) => {
            let started = server.insert(Server::start(&StartRequest {
                scripts: &place.scripts,
                name: &name,
                root: &place.data.join(format!("{}-server", std::process::id())),
                address: place.address,
                cores: &cores,
                streams: &streams,
                stream: &stream,
                fanout,
                patience_s,
            })?);
            let certificate = started.peer.tls.as_ref().map(std::fs::read_to_string).transpose();
            told(Started {
                peer: started.peer.clone(),
                address: started.address,
                greeting_ms: started.greeting_ms,
                certificate: certificate.map_err(|error| CellError::Io("cannot read the certificate", error))?,
            })
        }
        (Question::Usage, Some(server)) => told(server.usage()),
        (Question::Memory, Some(server)) => told(server.memory()),
        (Question::IsRunning, Some(server)) => told(server.is_running()),
        (Question::LogTail, Some(server)) => told(server.log_tail()),
        _ => Err(CellError::Failed("an agent starts one server, and then tells of it".to_owned())),
    }
}

fn told(answer: impl Serialize) -> Result<Value, CellError> {
    serde_json::to_value(answer).map_err(|error| CellError::Failed(error.to_string()))
}
