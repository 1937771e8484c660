//! The `publishers` and `release_publisher` operations.

#![expect(missing_docs, reason = "the fields are the members that docs/reference/http-api.md describes")]

use serde::{Deserialize, Serialize};
use streamcast_journal::{Command, JournalAccess, PublisherMarkRecord};

use super::context::StreamOperations;
use super::error::{RejectedOperation, not_found};
use crate::error::ServiceError;

/// Maximum number of publisher ids in one page.
const PAGE_SIZE: u32 = 1_000;

/// Result of `publishers`.
#[derive(Debug, Serialize, Deserialize)]
pub struct PublisherList {
    pub publishers: Vec<ListedPublisher>,
    /// Value of `from` for the next page; `None` on the last page.
    pub next: Option<String>,
}

/// One publisher id in a listing, and its state before `release_publisher`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedPublisher {
    pub publisher: String,
    pub owner: Option<String>,
    pub last_seq: u64,
    pub last_offset: i64,
}

impl From<PublisherMarkRecord> for ListedPublisher {
    fn from(PublisherMarkRecord { publisher, owner, last_seq, last_offset, .. }: PublisherMarkRecord) -> Self {
        Self { publisher, owner, last_seq, last_offset }
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(super) fn publishers(&self, name: &str, from: &str) -> Result<PublisherList, ServiceError> {
        let stream = self.record(name)?.ok_or_else(|| not_found(name))?.id;
        let marks = self.root.journal().publishers(stream, from, PAGE_SIZE + 1)?;
        let mut marks = marks.into_iter();
        let publishers = marks.by_ref().take(PAGE_SIZE as usize).map(ListedPublisher::from).collect();
        Ok(PublisherList { publishers, next: marks.next().map(|mark| mark.publisher) })
    }

    pub(super) fn release_publisher(&mut self, name: &str, publisher: String) -> Result<ListedPublisher, ServiceError> {
        let stream = self.record(name)?.ok_or_else(|| not_found(name))?.id;
        let mut marks = self.root.journal().publishers(stream, &publisher, 1)?;
        let Some(mark) = marks.pop_if(|mark| mark.publisher == publisher) else {
            return Err(RejectedOperation::PublisherNotFound(publisher).into());
        };
        self.root.journal_mut().apply(Command::ReleasePublisher { stream, publisher })?;
        tracing::info!(target: "audit", stream = name, publisher = mark.publisher, owner = mark.owner, "publisher id released");
        Ok(mark.into())
    }
}
