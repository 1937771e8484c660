//! Entry point of the `streamcast-perf` load generator.

fn main() -> std::process::ExitCode {
    streamcast_perf::run_cli()
}
