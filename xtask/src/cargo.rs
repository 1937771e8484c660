//! Builders for cargo command lines.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use crate::job::{Result, TaskError, output};
use crate::setup;

/// The target directory, as an absolute path.
pub(crate) fn target_dir() -> PathBuf {
    setup::repository().join(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))
}

/// The directory that receives the binaries built by [`checked`].
pub(crate) fn checked_dir() -> PathBuf {
    target_dir().join("checked/release")
}

/// `cargo` with the given whitespace-separated arguments.
pub(crate) fn command(args: &str) -> Command {
    let mut command = setup::command("cargo");
    command.args(args.split_whitespace());
    command
}

/// A workspace-wide cargo command that compiles our crates with clippy, debug assertions and no optimisation.
///
/// Lint and tests share this one build, and it shares its dependencies with the release build, because dependencies
/// dominate a clean build. The unoptimised binaries go to [`checked_dir`], away from the release binaries.
///
/// Warnings are errors only on the workspace's `rust-version`: a newer toolchain adds lints and must not fail the run.
pub(crate) fn checked(args: &str) -> Result<Command> {
    let pinned = rustc_version()?.starts_with(concat!("rustc ", env!("CARGO_PKG_RUST_VERSION"), "."));
    // clippy-driver splits CLIPPY_ARGS at this separator.
    let level = if pinned { "-D__CLIPPY_HACKERY__warnings" } else { "--cap-lints=warn" };
    let mut command = command(args);
    command
        .args(["--release", "--config", "tests/support/checked.toml", "--workspace", "--locked"])
        .env("CARGO_BUILD_BUILD_DIR", target_dir())
        .env("CARGO_TARGET_DIR", target_dir().join("checked"))
        .env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver")
        .env("CLIPPY_ARGS", format!("{level}__CLIPPY_HACKERY__"));
    Ok(command)
}

/// `cargo +nightly` with the given arguments, or [`TaskError::Skipped`] if that toolchain is not installed.
pub(crate) fn nightly(args: &str) -> Result<Command> {
    match output(command("+nightly --version").env("RUSTUP_AUTO_INSTALL", "0")) {
        Ok(_) => Ok(command(&format!("+nightly {args}"))),
        Err(_) => Err(TaskError::Skipped("no nightly toolchain (rustup toolchain install nightly)".into())),
    }
}

/// The host's target triple. Passing it as `--target` keeps RUSTFLAGS away from build scripts and procedural macros.
pub(crate) fn host() -> Result<String> {
    output(setup::command("rustc").args(["--print", "host-tuple"]))
}

fn rustc_version() -> Result<String> {
    output(setup::command("rustc").arg("--version"))
}
