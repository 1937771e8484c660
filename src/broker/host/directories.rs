//! Checks the directories that the broker writes to, before any is created.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, PROC_SUPER_MAGIC, access, statfs};
use streamcast_lake::file_uri_to_path;

use crate::broker::error::BrokerError;
use crate::config::{BrokerConfig, ConfigKey, SettingError};

/// `f_type` of sysfs in statfs(2).
const SYSFS_MAGIC: rustix::fs::FsWord = 0x6265_6572;

/// A directory named by the configuration, which the broker creates if it is missing.
struct ConfiguredDirectory {
    setting: ConfigKey,
    path: PathBuf,
    /// Name of the directory's role in error messages.
    description: &'static str,
}

/// Lists the data root, the directories of existing streams, and the local table locations of new streams. Table
/// locations of existing streams are omitted: the broker can serve while they are unmounted.
fn directories(config: &BrokerConfig) -> impl Iterator<Item = ConfiguredDirectory> {
    let root =
        ConfiguredDirectory { setting: ConfigKey::Root, path: config.root.clone(), description: "the data root" };
    let of_streams = config.streams.iter().filter_map(|stream| {
        let home = config.root.join(&stream.name);
        let (key, path, description) = if home.exists() {
            ("name", stream.durable.then_some(home)?, "the place of the stream's documents")
        } else {
            ("published", file_uri_to_path(stream.published.as_deref()?)?, "the directory for tables")
        };
        Some(ConfiguredDirectory { setting: ConfigKey::stream(&stream.name, key), path, description })
    });
    std::iter::once(root).chain(of_streams)
}

/// Returns `path` if it is a directory, otherwise its nearest existing ancestor.
///
/// # Errors
/// [`io::ErrorKind::NotADirectory`] if a path component is a file; other errors if a component cannot be inspected or
/// is a dangling symlink.
pub fn nearest_directory(path: &Path) -> io::Result<PathBuf> {
    for ancestor in std::path::absolute(path)?.ancestors() {
        match ancestor.metadata() {
            Ok(found) if found.is_dir() => return Ok(ancestor.to_owned()),
            Ok(_) => return Err(io::ErrorKind::NotADirectory.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound && ancestor.is_symlink() => {
                return Err(io::Error::new(error.kind(), format!("{} is a link to nothing", ancestor.display())));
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
    for ConfiguredDirectory { setting, path, description } in directories(config) {
        let problem = match nearest_directory(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotADirectory => continue,
            Err(_) if path.exists() => "is no directory",
            Err(_) => "lies below something that is no directory",
            Ok(dir) if is_pseudo_fs(&dir) => "lies in a file system of the kernel, which keeps no files",
            Ok(_) => continue,
        };
        let message = format!("{}: {description} {problem}; name another", path.display());
        return Err(SettingError { key: setting, message }.into());
    }
    Ok(())
}

/// Lists the directories that the current user cannot write. The broker may run as a different user.
pub(crate) fn unwritable_directories(config: &BrokerConfig) -> impl Iterator<Item = SettingError> {
    directories(config).filter_map(|ConfiguredDirectory { setting, path, description }| {
        let error = check_writable(&path).err()?;
        let message =
            format!("{}: this user cannot write {description}: {error}; a start by it would fail", path.display());
        Some(SettingError { key: setting, message })
    })
}

/// Checks that the current user can write to the directory, or create it.
pub(crate) fn check_writable(path: &Path) -> io::Result<()> {
    Ok(access(nearest_directory(path)?, Access::WRITE_OK | Access::EXEC_OK)?)
}
