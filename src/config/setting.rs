//! What is refused after the file was read, by the machine or the data root, and the way back to the line that asked for it.

use std::ops::Range;
use std::path::{Path, PathBuf};

use toml::de::DeTable;

use super::error::{ConfigError, Source};
use super::file;
use super::model::Config;

/// A part of a configuration, by the key that it has in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Setting {
    Listen,
    ControlListen,
    Root,
    Cores,
    WriterCore,
    BackgroundCores,
    Stats,
    Policy,
    Keys,
    Cert,
    Key,
    ClientCa,
    /// A key of the `[[stream]]` of that name. Its `name` stands for a key that it leaves out.
    Stream {
        name: String,
        key: &'static str,
    },
    /// `published` of the storage profile of that name.
    Profile(String),
}

impl Setting {
    /// A key of a stream.
    #[must_use]
    pub fn stream(name: &str, key: &'static str) -> Self {
        Self::Stream { name: name.to_owned(), key }
    }

    /// Its key, after the table that this is in.
    #[must_use]
    pub fn key(&self) -> &'static str {
        match self {
            Self::Listen => "listen",
            Self::ControlListen => "control_listen",
            Self::Root => "root",
            Self::Cores => "cores",
            Self::WriterCore => "writer_core",
            Self::BackgroundCores => "background_cores",
            Self::Stats => "stats",
            Self::Policy => "auth.policy",
            Self::Keys => "auth.keys",
            Self::Cert => "tls.cert",
            Self::Key => "tls.key",
            Self::ClientCa => "tls.client_ca",
            Self::Stream { key, .. } => key,
            Self::Profile(_) => "published",
        }
    }

    /// Whether no option of the command line has taken the place of what the file said.
    fn is_kept(&self, said: &Config, finished: &Config) -> bool {
        match self {
            Self::Listen => said.listen == finished.listen,
            Self::ControlListen => said.control_listen == finished.control_listen,
            Self::Root => said.root == finished.root,
            Self::Cores => said.cores.cores == finished.cores.cores,
            Self::WriterCore => said.cores.writer_core == finished.cores.writer_core,
            Self::BackgroundCores => said.cores.background_cores == finished.cores.background_cores,
            Self::Policy => said.auth.policy == finished.auth.policy,
            Self::Keys => said.auth.keys == finished.auth.keys,
            Self::Cert => said.tls.cert == finished.tls.cert,
            Self::Key => said.tls.key == finished.tls.key,
            Self::Stats | Self::ClientCa | Self::Stream { .. } | Self::Profile(_) => true,
        }
    }

    /// The bytes of its value.
    fn span(&self, document: &DeTable<'_>) -> Option<Range<usize>> {
        let Self::Stream { name, key } = self else {
            let mut keys = match self {
                Self::Profile(name) => vec!["registry", "profiles", name, self.key()],
                _ => self.key().split('.').collect(),
            }
            .into_iter();
            let first = document.get(keys.next()?)?;
            return keys.try_fold(first, |table, key| table.get_ref().get(key)).map(toml::Spanned::span);
        };
        let streams = document.get("stream")?.get_ref().as_array()?.iter().map(toml::Spanned::get_ref);
        let mut named = streams.filter_map(|stream| Some((stream, stream.get("name")?)));
        let (stream, name) = named.find(|(_, found)| found.get_ref().as_str() == Some(name))?;
        let in_a_file = || stream.get("schema_file").filter(|_| *key == "schema");
        Some(stream.get(*key).or_else(in_a_file).unwrap_or(name).span())
    }
}

/// Why a setting cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub setting: Setting,
    /// What is wrong, and the way out.
    pub message: String,
}

/// A configuration file as it was read. What it says is not read again: it may have been a pipe.
#[derive(Debug, Clone)]
pub struct ConfigFile {
    path: PathBuf,
    text: String,
    said: Config,
}

impl ConfigFile {
    /// Reads a configuration file. Paths in it count from its directory.
    ///
    /// # Errors
    /// The first thing wrong with the file, with its line and column.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = file::read_text(path)?;
        let said = file::parse(path, &text)?;
        Ok(Self { path: path.to_owned(), text, said })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What it says, without the command line.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.said
    }

    /// Whether it has another text by now. False for a pipe, and for a file that cannot be read any more.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.path.is_file() && file::read_text(&self.path).is_ok_and(|text| text != self.text)
    }

    /// A refusal at the line and column of its setting; `None` if the `finished` configuration does not have that from this file.
    #[must_use]
    pub fn place(&self, refusal: &Refusal, finished: &Config) -> Option<ConfigError> {
        let document = DeTable::parse(&self.text).ok().filter(|_| refusal.setting.is_kept(&self.said, finished))?;
        let span = refusal.setting.span(document.get_ref())?;
        Some(Source { path: &self.path, text: &self.text }.error(span, &refusal.message))
    }
}
