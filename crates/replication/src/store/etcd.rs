//! The etcd backend, through the v3 JSON gateway.
//!
//! The key `head` is rewritten with every slot, so its version is the number of the last slot. An append is one
//! transaction that requires that version to be the previous slot, so a trimmed slot cannot be written again.

use std::error::Error;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::BASE64;
use reqwest::Url;
use serde::Deserialize;
use serde_json::{Value, json};
use streamcast_store::PutOutcome;
use uuid::Uuid;

use super::slots::{SlotStore, slot_name};
use crate::error::{ReplicationError, Result};

/// Limits the requests of a trim. The protocol cancels appends and reads sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// gRPC status `OUT_OF_RANGE`, with which etcd refuses to compact a revision twice.
const ALREADY_COMPACTED: u32 = 11;

pub(crate) struct EtcdSlotStore {
    client: reqwest::Client,
    members: Vec<Url>,
    /// Number of member switches so far, which selects the member in use.
    switches: AtomicUsize,
    prefix: String,
}

/// The fields in use of all responses. The gateway omits default values, and sends 64-bit integers as strings.
#[derive(Deserialize, Default)]
#[serde(default)]
struct GatewayResponse {
    header: Option<ResponseHeader>,
    succeeded: bool,
    kvs: Vec<KeyValue>,
    responses: Vec<TransactionResponse>,
    code: u32,
    message: String,
}

#[derive(Deserialize)]
struct ResponseHeader {
    revision: Option<String>,
}

#[derive(Deserialize)]
struct TransactionResponse {
    response_range: Option<GatewayResponse>,
}

#[derive(Deserialize)]
struct KeyValue {
    #[serde(default)]
    value: String,
    version: String,
}

/// Switches to the next member when a request fails or is cancelled, which is how a frozen member is left.
struct FailoverGuard<'a> {
    switches: &'a AtomicUsize,
    switches_at_start: usize,
    is_answered: bool,
}

impl Drop for FailoverGuard<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            // Concurrent requests that fail on the same member switch only once.
            let _ =
                self.switches.compare_exchange(self.switches_at_start, self.switches_at_start + 1, Relaxed, Relaxed);
        }
    }
}

impl EtcdSlotStore {
    pub(crate) fn parse_endpoints(endpoints: &[String]) -> Result<Vec<Url>> {
        if endpoints.is_empty() {
            return Err(ReplicationError::InvalidBackend { reason: "no etcd endpoints".to_owned() });
        }
        let parse = |endpoint: &String| {
            Url::parse(endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https")).ok_or_else(|| {
                ReplicationError::InvalidBackend { reason: format!("etcd endpoint {endpoint:?} is not an HTTP URL") }
            })
        };
        endpoints.iter().map(parse).collect()
    }

    pub(crate) fn new(members: Vec<Url>, group: Uuid) -> Result<Self> {
        let invalid = |error: &dyn Error| ReplicationError::InvalidBackend { reason: root_cause(error) };
        let client = reqwest::Client::builder()
            .use_preconfigured_tls(streamcast_sys::tls_client_config(None).map_err(|error| invalid(&error))?)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .timeout(REQUEST_TIMEOUT)
            .build()
            .map_err(|error| invalid(&error))?;
        Ok(Self { client, members, switches: AtomicUsize::new(0), prefix: format!("streamcast/{group}/") })
    }

    fn key(&self, name: &str) -> String {
        BASE64.encode(format!("{}{name}", self.prefix).as_bytes())
    }

    async fn call(&self, method: &str, request: Value) -> Result<GatewayResponse> {
        let switches_at_start = self.switches.load(Relaxed);
        let mut guard = FailoverGuard { switches: &self.switches, switches_at_start, is_answered: false };
        let mut url = self.members[switches_at_start % self.members.len()].clone();
        url.set_path(&format!("/v3/kv/{method}"));
        let failed = |cause: String| unavailable(&format!("{}: {cause}", url.origin().ascii_serialization()));
        let send = async {
            let response = self.client.post(url.clone()).body(request.to_string()).send().await?;
            Ok((response.status(), response.bytes().await?))
        };
        let (status, body) = send.await.map_err(|error: reqwest::Error| failed(root_cause(&error.without_url())))?;
        let response: GatewayResponse = streamcast_proto::json::deserialize(&body[..]).unwrap_or_default();
        // Without the header, the response is not from etcd, and must not be taken for a missing key.
        guard.is_answered = (status.is_success() && response.header.is_some())
            || (method == "compaction" && response.code == ALREADY_COMPACTED);
        if guard.is_answered { Ok(response) } else { Err(failed(format!("{status} {}", response.message))) }
    }

    /// Reads a key. Range requests are linearizable by default.
    async fn get(&self, name: &str) -> Result<Option<KeyValue>> {
        Ok(self.call("range", json!({"key": self.key(name)})).await?.kvs.pop())
    }
}

#[async_trait]
impl SlotStore for EtcdSlotStore {
    async fn append(&self, slot: u64, bytes: Bytes) -> Result<PutOutcome> {
        let (head, key, value) = (self.key("head"), self.key(&slot_name(slot)), BASE64.encode(&bytes));
        let request = json!({
            "compare": [{"key": head, "target": "VERSION", "result": "EQUAL", "version": (slot - 1).to_string()}],
            "success": [{"request_put": {"key": head}}, {"request_put": {"key": key, "value": value}}],
            "failure": [{"request_range": {"key": key}}],
        });
        let response = self.call("txn", request).await?;
        let mut stored = response.responses.iter().flat_map(|it| &it.response_range).flat_map(|range| &range.kvs);
        let is_written = response.succeeded || stored.any(|stored| stored.value == value);
        Ok(if is_written { PutOutcome::Written } else { PutOutcome::Conflict })
    }

    async fn read(&self, slot: u64) -> Result<Option<Bytes>> {
        let Some(stored) = self.get(&slot_name(slot)).await? else { return Ok(None) };
        Ok(Some(BASE64.decode(stored.value.as_bytes()).map_err(|_| unavailable("sent invalid base64"))?.into()))
    }

    async fn last_slot(&self) -> Result<Option<u64>> {
        let Some(head) = self.get("head").await? else { return Ok(Some(0)) };
        head.version.parse().map(Some).map_err(|_| unavailable("sent an invalid version"))
    }

    async fn trim(&self, floor: u64, claims: &[u64]) -> Result<()> {
        let claim = claims.last().copied().unwrap_or(0).min(floor);
        let mut revision = None;
        for (start, end) in [(0, claim), (claim + 1, floor)].into_iter().filter(|(start, end)| start < end) {
            let range = json!({"key": self.key(&slot_name(start)), "range_end": self.key(&slot_name(end))});
            revision = self.call("deleterange", range).await?.header.and_then(|header| header.revision);
        }
        // Deleted values count against etcd's quota until their revisions are compacted.
        if let Some(revision) = revision {
            self.call("compaction", json!({"revision": revision})).await?;
        }
        Ok(())
    }

    fn forgets_trimmed_slots(&self) -> bool {
        false
    }

    fn replica_count(&self) -> usize {
        self.members.len()
    }

    fn switch_replica(&self) {
        self.switches.fetch_add(1, Relaxed);
    }
}

fn unavailable(cause: &str) -> ReplicationError {
    ReplicationError::Unavailable { reason: format!("etcd {}", cause.trim_end()) }
}

fn root_cause(error: &dyn Error) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().map(ToString::to_string).unwrap_or_default()
}
