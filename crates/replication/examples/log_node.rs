//! A minimal node, with which `tests/log_backends` drives the log on real servers.
//!
//! Usage: `log_node NODE s3://BUCKET/PREFIX [ETCD_ENDPOINT]...`. Each line of input is a command, answered by one line
//! of JSON. The journal is a list of words in memory.
//!
//! | Command | Action |
//! |---|---|
//! | `read` | Catches up, if necessary from the checkpoint, and returns the journal |
//! | `claim` | Claims the log at the position of the last `read`, and returns whether it won |
//! | `append WORD BYTES` | Appends a word, padded with that many random bytes |
//! | `checkpoint` | Commits a checkpoint and trims the log |
//! | `check` | Races conditional writes |

use std::error::Error;
use std::io::Write as _;

use serde_json::{Value, json};
use streamcast_replication::{
    ClaimOutcome, EtcdAccess, Follower, Group, Leader, LogBackend, LogPosition, LogSettings, NodeIdentity,
    RecordContent, ReplicationError, check_conditional_writes,
};
use streamcast_store::ObjectStoreClient;

struct Node {
    identity: NodeIdentity,
    url: String,
    group: Group,
    journal: Vec<String>,
    position: LogPosition,
    follower: Option<Follower>,
    leader: Option<Leader>,
}

impl Node {
    async fn execute(&mut self, command: &str) -> Result<Value, Box<dyn Error>> {
        match command.split(' ').collect::<Vec<_>>()[..] {
            ["read"] => loop {
                match self.catch_up().await {
                    Ok(()) => return Ok(json!(self.journal)),
                    Err(ReplicationError::Outrun { .. }) => self.load_checkpoint().await?,
                    Err(error) if error.is_transient() => tokio::time::sleep(self.group.settings().poll_interval).await,
                    Err(error) => return Err(error.into()),
                }
            },
            ["claim"] => {
                self.leader = match self.follower.take().ok_or("not following")?.force_claim().await? {
                    ClaimOutcome::Won(leader) => Some(leader),
                    ClaimOutcome::Lost(_) => None,
                };
                return Ok(json!(self.leader.is_some()));
            }
            ["append", word, padding] => {
                let mut body = vec![0; padding.parse()?];
                fastrand::fill(&mut body);
                let body = [word.as_bytes(), b" ", &body].concat();
                self.position = self.leader.as_mut().ok_or("not leading")?.append(&[body]).await?;
                self.journal.push(word.to_owned());
            }
            ["checkpoint"] => {
                let leader = self.leader.as_mut().ok_or("not leading")?;
                let ticket = loop {
                    match leader.begin_checkpoint().await {
                        Err(error) if error.is_transient() => {}
                        outcome => break outcome?,
                    }
                };
                let uploaded = self.group.upload_checkpoint(&ticket, self.journal.join(" ").as_bytes()).await?;
                let finish = async || self.group.trim(&self.group.commit_checkpoint(&uploaded).await?).await;
                while let Err(error) = finish().await {
                    if !error.is_transient() {
                        return Err(error.into());
                    }
                }
            }
            ["check"] => check_conditional_writes(&ObjectStoreClient::default(), &self.url, 1).await?,
            _ => return Err("unknown command".into()),
        }
        Ok(json!("ok"))
    }

    async fn catch_up(&mut self) -> Result<(), ReplicationError> {
        let mut follower = self.group.follow(self.position, self.identity.clone()).await?;
        while let Some(record) = follower.next().await? {
            if let RecordContent::Transactions(bodies) = record.content {
                let words = bodies.iter().filter_map(|body| body.split(|byte| *byte == b' ').next());
                self.journal.extend(words.map(|word| String::from_utf8_lossy(word).into_owned()));
                self.position = record.position;
            }
        }
        self.follower = Some(follower);
        Ok(())
    }

    async fn load_checkpoint(&mut self) -> Result<(), Box<dyn Error>> {
        let (checkpoint, mut file) = (self.group.checkpoint().await?.ok_or("no checkpoint")?, Vec::new());
        self.group.download_checkpoint(&checkpoint, &mut file).await?;
        self.journal = String::from_utf8(file)?.split_whitespace().map(str::to_owned).collect();
        self.position = checkpoint.position();
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, id, url, endpoints @ ..] = &arguments[..] else { return Err("usage: log_node NODE URL [ETCD]...".into()) };
    let (backend, settings) = match endpoints {
        [] => (LogBackend::Bucket, LogSettings::BUCKET),
        _ => {
            (LogBackend::Etcd(EtcdAccess { endpoints: endpoints.to_vec(), ..EtcdAccess::default() }), LogSettings::ETCD)
        }
    };
    streamcast_sys::install_crypto_provider();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut node = Node {
        identity: NodeIdentity { id: id.clone(), address: String::new() },
        url: url.clone(),
        group: runtime.block_on(Group::open(ObjectStoreClient::default(), url, &backend, settings, None))?,
        journal: Vec::new(),
        position: LogPosition::START,
        follower: None,
        leader: None,
    };
    for command in std::io::stdin().lines() {
        let answer = runtime.block_on(node.execute(&command?)).unwrap_or_else(|error| json!(error.to_string()));
        writeln!(std::io::stdout(), "{answer}")?;
    }
    Ok(())
}
