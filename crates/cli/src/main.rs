//! The `tenure` binary. Its code is in `lib.rs`, because cargo can compile a library in parallel
//! with its dependencies, but a binary only after them.

/// The system allocator needs 25% more CPU time per request than mimalloc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    tenure::main()
}
