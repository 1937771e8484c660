//! Entry point of the `streamcast-uring` binary. The commands are implemented in the library's `cli` module.

fn main() -> std::process::ExitCode {
    streamcast_uring::run_cli()
}
