//! Builders for cargo command lines.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use crate::job::{Result, TaskError, output};
use crate::setup;

/// The settings that [`checked`] applies to each member of the workspace.
const CHECKED_SETTINGS: &str = "opt-level = 0, debug-assertions = true, overflow-checks = true";

/// The target directory, as an absolute path.
pub(crate) fn target_dir() -> PathBuf {
    setup::repository().join(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))
}

/// The directory that receives the binaries built by [`checked`].
pub(crate) fn checked_dir() -> PathBuf {
    target_dir().join("checked/quick")
}

/// `cargo` with the given whitespace-separated arguments.
pub(crate) fn command(args: &str) -> Command {
    let mut command = setup::command("cargo");
    command.args(args.split_whitespace());
    command
}

/// A cargo command that compiles our crates with clippy, debug assertions and no optimisation. Warnings are errors.
///
/// Lint and tests share this one build, and it shares its dependencies with the `quick` profile, because dependencies
/// dominate a clean build. That holds only with `--workspace`: fewer packages enable fewer features of the dependencies.
/// The unoptimised binaries go to [`checked_dir`], away from the broker that the Python suites test.
pub(crate) fn checked(args: &str) -> Result<Command> {
    // nextest's own `--profile` selects a test configuration.
    let profile_option = if args.starts_with("nextest") { "--cargo-profile" } else { "--profile" };
    let mut command = command(args);
    command
        .args([profile_option, "quick", "--locked", "--config"])
        .arg(write_checked_config()?)
        .env("CARGO_BUILD_BUILD_DIR", target_dir())
        .env("CARGO_TARGET_DIR", target_dir().join("checked"))
        .env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver")
        .env("CLIPPY_ARGS", "-Dwarnings");
    Ok(command)
}

/// Writes a cargo configuration file with an override for each workspace member, and returns its path.
///
/// Cargo's `"*"` pattern matches only dependencies, so the members have to be named.
fn write_checked_config() -> Result<PathBuf> {
    let members = output(&mut command("tree --locked --workspace --depth 0 --prefix none"))?;
    let mut config = String::from("[profile.quick.package]\n");
    for name in members.lines().filter_map(|line| line.split_whitespace().next()) {
        config += &format!("{name} = {{ {CHECKED_SETTINGS} }}\n");
    }
    let directory = target_dir().join("checked");
    fs::create_dir_all(&directory)?;
    let path = directory.join("members.toml");
    fs::write(&path, config)?;
    Ok(path)
}

/// A cargo command that builds for the host with AddressSanitizer and the additional `rustflags`.
pub(crate) fn sanitized(args: &str, rustflags: &str) -> Result<Command> {
    let mut command = command(args);
    command
        // Passing `--target` keeps RUSTFLAGS away from build scripts and procedural macros.
        .args(["--locked", "--target", &host()?])
        .env("RUSTFLAGS", format!("-Zsanitizer=address {rustflags}"))
        // The stable toolchain ships the sanitizer's runtime. Only the flag is unstable.
        .env("RUSTC_BOOTSTRAP", "1");
    Ok(command)
}

/// `cargo +nightly` with the given arguments, or [`TaskError::Skipped`] if that toolchain is not installed.
pub(crate) fn nightly(args: &str) -> Result<Command> {
    match output(command("+nightly --version").env("RUSTUP_AUTO_INSTALL", "0")) {
        Ok(_) => Ok(command(&format!("+nightly {args}"))),
        Err(_) => Err(TaskError::Skipped("no nightly toolchain (rustup toolchain install nightly)".into())),
    }
}

/// The host's target triple.
pub(crate) fn host() -> Result<String> {
    output(setup::command("rustc").args(["--print", "host-tuple"]))
}
