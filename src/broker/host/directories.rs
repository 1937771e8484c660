//! Checks the directories that the broker writes to, before any is created, and keeps them private.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, Mode, PROC_SUPER_MAGIC, access, statfs};
use rustix::process::umask;
use streamcast_config::{BrokerConfig, ConfigKey, ConfigValueError};
use streamcast_lake::file_uri_to_path;
use streamcast_streams::{OPEN_PROBE_TIMEOUT, check_responsive};

use crate::broker::error::{BrokerError, UnusableSettingError};

/// `f_type` of sysfs in statfs(2).
const SYSFS_MAGIC: rustix::fs::FsWord = 0x6265_6572;

/// A directory named by the configuration, which the broker creates if it is missing.
struct ConfiguredDirectory {
    key: ConfigKey,
    path: PathBuf,
    /// Description of the directory for error messages, such as "the data root".
    role: &'static str,
}

/// Lists the data root, the directories of existing streams, and the local table locations of new streams. Table
/// locations of existing streams are omitted: the broker can serve while they are unmounted. So are streams whose
/// directories hang.
fn directories(config: &BrokerConfig) -> impl Iterator<Item = ConfiguredDirectory> {
    let root = ConfiguredDirectory { key: ConfigKey::Root, path: config.root.clone(), role: "the data root" };
    let stream_directories = config.streams.iter().filter_map(|stream| {
        let (home, root) = (config.root.join(&stream.name), config.root.canonicalize().unwrap_or(config.root.clone()));
        check_responsive(&root, &stream.name, stream.published.as_deref(), OPEN_PROBE_TIMEOUT).ok()?;
        let (field, path, role) = if home.exists() {
            ("name", stream.durable.then_some(home)?, "the stream's directory")
        } else {
            ("published", file_uri_to_path(stream.published.as_deref()?)?, "the table directory")
        };
        Some(ConfiguredDirectory { key: ConfigKey::stream(&stream.name, field), path, role })
    });
    (!config.is_relay()).then_some(root).into_iter().chain(stream_directories)
}

/// Returns `path` if it is a directory, otherwise its nearest existing ancestor.
///
/// # Errors
/// [`io::ErrorKind::NotADirectory`] if a path component is a file; other errors if a component cannot be inspected or
/// is a dangling symlink.
pub(crate) fn nearest_directory(path: &Path) -> io::Result<PathBuf> {
    for ancestor in std::path::absolute(path)?.ancestors() {
        match ancestor.metadata() {
            Ok(found) if found.is_dir() => return Ok(ancestor.to_owned()),
            Ok(_) => return Err(io::ErrorKind::NotADirectory.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound && ancestor.is_symlink() => {
                return Err(io::Error::new(error.kind(), format!("{} is a dangling symlink", ancestor.display())));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// Rejects directories that no user could create: paths through a file, or on procfs or sysfs.
pub(crate) fn check_directories(config: &BrokerConfig) -> Result<(), BrokerError> {
    let is_pseudo_fs = |dir: &Path| statfs(dir).is_ok_and(|it| matches!(it.f_type, PROC_SUPER_MAGIC | SYSFS_MAGIC));
    for ConfiguredDirectory { key, path, role } in directories(config) {
        let error = match nearest_directory(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotADirectory => continue,
            Err(_) if path.exists() => UnusableSettingError::NotADirectory { path, role },
            Err(_) => UnusableSettingError::ParentNotADirectory { path, role },
            Ok(dir) if is_pseudo_fs(&dir) => UnusableSettingError::PseudoFileSystem { path, role },
            Ok(_) => continue,
        };
        return Err(error.for_key(key).into());
    }
    Ok(())
}

/// Lists the configured directories that the current user cannot write to. This need not be fatal, because the broker
/// may be run as a different user.
pub(crate) fn unwritable_directories(config: &BrokerConfig) -> impl Iterator<Item = ConfigValueError> {
    directories(config).filter_map(|ConfiguredDirectory { key, path, role }| {
        let source = check_writable(&path).err()?;
        Some(UnusableSettingError::NotWritable { path, role, source }.for_key(key))
    })
}

/// Checks that the current user can write to the directory, or create it.
pub(crate) fn check_writable(path: &Path) -> io::Result<()> {
    Ok(access(nearest_directory(path)?, Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Denies other users access to the files that this process creates. The umask still decides for the group.
pub(crate) fn restrict_umask() {
    umask(umask(Mode::RWXG | Mode::RWXO) | Mode::RWXO);
}

/// Warns if every user of this host can read the journal, as in a data root that an earlier version created.
pub(crate) fn warn_if_world_readable(root: &Path) {
    let allows = |path: &Path, mode: Mode| path.metadata().is_ok_and(|found| found.mode() & mode.bits() != 0);
    if allows(root, Mode::XOTH) && allows(&root.join("journal.db"), Mode::ROTH) {
        tracing::warn!(root = %root.display(), "other users can read the data root; restrict it with `chmod o-rwx`");
    }
}
