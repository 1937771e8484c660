//! Access to the kernel's /proc and /sys files.

use std::path::{Path, PathBuf};

/// Reader of /proc and /sys below a root directory: `/`, or a fake tree in tests.
pub(super) struct ProcSysfsReader {
    root: PathBuf,
}

impl ProcSysfsReader {
    /// Creates a reader of the `proc` and `sys` directories under `root`.
    pub(super) fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The directory under which `proc` and `sys` are read: `/`, or a fake tree in tests.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns a file's trimmed text, or `None` if the file is unreadable.
    pub(super) fn read(&self, path: &str) -> Option<String> {
        std::fs::read_to_string(self.root.join(path)).ok().map(|text| text.trim().to_owned())
    }

    /// Reads a sysctl by its dotted name, such as `net.core.somaxconn`.
    pub(super) fn sysctl(&self, name: &str) -> Option<String> {
        self.read(&format!("proc/sys/{}", name.replace('.', "/")))
    }

    /// Reads a file that holds a CPU list, such as `0-3,6`.
    pub(super) fn cores(&self, path: &str) -> Option<Vec<usize>> {
        let text = self.read(path)?;
        streamcast_sys::parse_core_list(&text, &[]).ok()
    }
}

/// Builds a fake /proc and /sys tree from (path, content) pairs.
#[cfg(test)]
pub(super) fn fake_host(files: &[(&str, &str)]) -> (tempfile::TempDir, ProcSysfsReader) {
    let directory = tempfile::tempdir().expect("a directory");
    for (path, text) in files {
        let path = directory.path().join(path);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("directories");
        std::fs::write(path, text).expect("a file");
    }
    let host = ProcSysfsReader::new(directory.path());
    (directory, host)
}
