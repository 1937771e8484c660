//! Entry point of the `streamcast-uring` binary. The commands are implemented in the library's `cli` module.

#[global_allocator]
static ALLOCATOR: streamcast_uring::AccountingAllocator = streamcast_uring::AccountingAllocator;

fn main() -> std::process::ExitCode {
    streamcast_uring::run_cli()
}
