//! Lints and type-checks the Python and JavaScript files that `xtask/lint/exempt.txt` does not list.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::job::{Result, SubprocessJob, TaskError};
use crate::setup::{self, NodeTools};

const EXEMPT: &str = "xtask/lint/exempt.txt";
/// Directories that hold no code of ours, besides those in `.gitignore`.
const FOREIGN_DIRECTORIES: [&str; 4] = [".git", "dist", "node_modules", "vendor"];
/// The longest shebang that Linux reads.
const MAX_SHEBANG_BYTES: u64 = 256;
const TSC_OPTIONS: &str = "--ignoreConfig --noEmit --pretty false --strict --allowJs --checkJs --skipLibCheck \
    --target esnext --module preserve --moduleDetection force --allowImportingTsExtensions --types node";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Language {
    Python,
    /// JavaScript or TypeScript.
    JavaScript,
}

/// Runs Ruff.
pub(crate) fn lint_python(job: &SubprocessJob) -> Result {
    let files = checked_files(Language::Python)?;
    if files.is_empty() {
        return Ok(());
    }
    setup::ensure_venv(job)?;
    let mut ruff = setup::command(setup::venv().join("bin/ruff"));
    job.run(ruff.args(["check", "--config", "xtask/lint/ruff.toml"]).args(files))
}

/// Runs mypy.
pub(crate) fn type_check_python(job: &SubprocessJob) -> Result {
    let files = checked_sources(Language::Python)?;
    if files.is_empty() {
        return Ok(());
    }
    setup::ensure_venv(job)?;
    // One run cannot hold two scripts of the same name, so each directory gets its own.
    let directories: BTreeSet<_> = files.iter().filter_map(|file| file.parent()).collect();
    for directory in directories {
        let mut mypy = setup::command(setup::venv().join("bin/mypy"));
        mypy.args(["--config-file", "xtask/lint/mypy.ini"]);
        // A script can import the modules beside it. mypy does not look for them if the script has no extension.
        if !directory.join("__init__.py").exists() {
            mypy.env("MYPYPATH", Path::new(".").join(directory));
        }
        job.run(mypy.args(files.iter().filter(|file| file.parent() == Some(directory))))?;
    }
    Ok(())
}

/// Runs Oxlint.
pub(crate) fn lint_javascript(job: &SubprocessJob) -> Result {
    let files = checked_files(Language::JavaScript)?;
    if files.is_empty() {
        return Ok(());
    }
    let mut oxlint = NodeTools::ensure(job)?.command("oxlint");
    job.run(oxlint.args(["--deny-warnings", "--config", "xtask/lint/oxlintrc.json"]).args(files))
}

/// Runs tsc.
pub(crate) fn type_check_javascript(job: &SubprocessJob) -> Result {
    let files = checked_sources(Language::JavaScript)?;
    if files.is_empty() {
        return Ok(());
    }
    let mut tsc = NodeTools::ensure(job)?.command("tsc");
    tsc.args(TSC_OPTIONS.split_whitespace());
    tsc.arg("--typeRoots").arg(Path::new(NodeTools::HOME).join("node_modules/@types"));
    let output = tsc.args(&files).output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() && report.is_empty() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(TaskError::Failed(format!("tsc failed with {}: {stderr}", output.status)));
    }
    match diagnostics_of(&files, &report).as_slice() {
        [] => Ok(()),
        lines => Err(TaskError::Failed(lines.join("\n"))),
    }
}

/// The lines of tsc's `report`, without the diagnostics of files that `files` merely import.
fn diagnostics_of<'a>(files: &[PathBuf], report: &'a str) -> Vec<&'a str> {
    let mut lines = Vec::new();
    let mut is_relevant = true;
    for line in report.lines() {
        // A diagnostic in a file starts with `PATH(LINE,COLUMN): error`, and continues on indented lines.
        if !line.starts_with(' ') {
            let location = line.split_once("): error ").and_then(|(location, _)| location.rsplit_once('('));
            is_relevant = location.is_none_or(|(path, _)| files.iter().any(|file| file == Path::new(path)));
        }
        if is_relevant {
            lines.push(line);
        }
    }
    lines
}

/// Like [`checked_files`], but without tests.
fn checked_sources(language: Language) -> Result<Vec<PathBuf>> {
    Ok(checked_files(language)?.into_iter().filter(|file| !is_test(file)).collect())
}

/// The files in `language` that are not exempt, sorted and relative to the repository root.
///
/// This walks the directories instead of asking git, so that it also works in an unpacked archive.
fn checked_files(language: Language) -> Result<Vec<PathBuf>> {
    let exempt = fs::read_to_string(EXEMPT)?;
    let exempt: BTreeSet<&Path> = exempt.lines().map(Path::new).collect();
    let gitignore = fs::read_to_string(".gitignore").unwrap_or_default();
    let ignored: BTreeSet<&Path> = gitignore.lines().filter_map(|line| line.strip_prefix('/')).map(Path::new).collect();

    let mut files = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(Path::new(".").join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            if exempt.contains(path.as_path()) || ignored.contains(path.as_path()) {
                continue;
            }
            let kind = entry.file_type()?;
            if kind.is_dir() && !is_foreign(&path) {
                pending.push(path);
            } else if kind.is_file() && language_of(&path)? == Some(language) {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Whether `directory` holds third-party or generated code, a cache or a virtual environment.
fn is_foreign(directory: &Path) -> bool {
    FOREIGN_DIRECTORIES.iter().any(|name| directory.ends_with(name))
        || ["CACHEDIR.TAG", "pyvenv.cfg"].iter().any(|marker| directory.join(marker).exists())
}

fn language_of(file: &Path) -> Result<Option<Language>> {
    if let Some(extension) = file.extension() {
        return Ok(match extension.to_str() {
            Some("py" | "pyi") => Some(Language::Python),
            Some("js" | "mjs" | "cjs" | "jsx" | "ts" | "mts" | "cts" | "tsx") => Some(Language::JavaScript),
            _ => None,
        });
    }
    let mut start = Vec::new();
    File::open(file)?.take(MAX_SHEBANG_BYTES).read_to_end(&mut start)?;
    let start = String::from_utf8_lossy(&start);
    let first_line = start.lines().next().unwrap_or_default();
    Ok((first_line.starts_with("#!") && first_line.contains("python")).then_some(Language::Python))
}

fn is_test(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("test_") || name.contains(".test.") || file.iter().any(|part| part == "test" || part == "tests")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shebang_decides_without_an_extension() {
        let language = |file| language_of(&setup::repository().join(file)).unwrap();
        assert_eq!(language("perf/suite"), Some(Language::Python));
        assert_eq!(language("perf/run-all"), None);
        assert_eq!(language("perf/peers/bun_server.js"), Some(Language::JavaScript));
    }

    #[test]
    fn tests_are_told_from_sources() {
        for file in ["tests/support/s3.py", "clients/js/test/support.js", "perf/test_a.py", "a.test.ts"] {
            assert!(is_test(Path::new(file)), "{file}");
        }
        assert!(!is_test(Path::new("perf/latest_run.py")));
    }

    #[test]
    fn diagnostics_of_imported_files_are_dropped() {
        let report = "old.js(1,2): error TS1: a\n  b\nnew.js(3,4): error TS2: c\n  d\nerror TS3: e\n";
        assert_eq!(diagnostics_of(&["new.js".into()], report), ["new.js(3,4): error TS2: c", "  d", "error TS3: e"]);
    }
}
