//! Generates the man pages and shell completions that `cargo xtask dist` packages.
//!
//! `cargo run --example generate_assets -- DIR` writes `DIR/man/*.1` and the bash, zsh and fish completions in
//! `DIR/completions/`.

use std::path::PathBuf;
use std::{fs, io};

use clap::Parser;
use clap_complete::Shell;

/// Generate man pages and shell completions for streamcast-uring.
#[derive(Parser)]
struct GenerateAssetsArgs {
    /// Output directory; created if missing
    directory: PathBuf,
}

fn main() -> io::Result<()> {
    let GenerateAssetsArgs { directory } = GenerateAssetsArgs::parse();
    let (man, completions) = (directory.join("man"), directory.join("completions"));
    fs::create_dir_all(&man)?;
    fs::create_dir_all(&completions)?;

    let mut command = streamcast_uring::cli_command();
    clap_mangen::generate_to(command.clone(), &man)?;
    let name = command.get_name().to_owned();
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut command, &name, &completions)?;
    }
    Ok(())
}
