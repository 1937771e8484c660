//! Whether a store goes by the conditions of a write. One that ignores them answers as one does where they hold, so only a write that
//! ought to be refused tells.

use object_store::{Error, ObjectStore as _, PutMode, PutPayload, UpdateVersion};

use super::Bucket;
use crate::store::reason::{Attempt, is_not_implemented};
use crate::store::uri::Place;
use crate::store::{Store, StoreError};

/// Has the form of an ETag, and is that of no object.
const NO_TAG: &str = "\"00000000000000000000000000000000\"";

/// The conditions that a store goes by. It ignores the others, or answers that it does not know them.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// `If-None-Match: *`, of [`Store::put_if_absent`].
    pub if_none_match: bool,
    /// `If-Match`, of [`Store::replace`] and [`Store::swap`].
    pub if_match: bool,
}

impl Store {
    /// Tries to write over `uri`, an object in a bucket that is there and that nobody needs, under conditions that do not hold.
    ///
    /// # Errors
    /// When a write fails for another reason, or `conditional_put` is off.
    pub async fn conditions(&self, uri: &str) -> Result<Conditions, StoreError> {
        let Place::S3 { bucket, key } = self.place(uri)? else {
            return Err(StoreError::Uri { uri: uri.to_owned(), why: "it is in no bucket" });
        };
        let bucket = self.bucket(&bucket)?;
        let if_none_match = bucket.refuses(&key, PutMode::Create).await?;
        let another = UpdateVersion { e_tag: Some(NO_TAG.to_owned()), version: None };
        let if_match = bucket.refuses(&key, PutMode::Update(another)).await?;
        Ok(Conditions { if_none_match, if_match })
    }
}

impl Bucket {
    async fn refuses(&self, key: &str, mode: PutMode) -> Result<bool, StoreError> {
        let location = self.key(key)?;
        match self.shared.client.put_opts(&location, PutPayload::from_static(b"second"), mode.into()).await {
            Ok(_) => Ok(false),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(true),
            Err(error) if is_not_implemented(&error) => Ok(false),
            Err(error) => Err(self.fail(Attempt::Write, key)(error)),
        }
    }
}
