//! Settings of the system's memory allocator, so that it returns freed memory to the operating system.
//!
//! By default, glibc gives each thread its own arena and keeps freed memory there. A store with a memory limit of 64
//! MiB and seven threads then uses up to 181 MiB, but only 94 MiB with these settings. mimalloc (219 MiB) and jemalloc
//! (159 MiB) use more.
//!
//! Commands such as `restore` have no memory limit and end soon. They keep freed buffers, because mapping each one again
//! costs a page fault for every 4 KiB.

/// Applies the settings that the environment does not override. Call it before the first thread is started.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "calls into C: see inside")]
pub fn limit_retained_memory() {
    // The arguments are not parsed yet. A command that is mistaken for a node is only slower.
    let is_node = std::env::args_os().any(|arg| arg == "server");
    // 128 KiB is glibc's initial value. Setting it explicitly prevents glibc from raising it.
    let threshold = if is_node { 128 << 10 } else { 4 << 20 };
    // A second arena costs little memory and halves the contention for the first.
    let settings = [
        ("MALLOC_ARENA_MAX", "glibc.malloc.arena_max", libc::M_ARENA_MAX, 2),
        ("MALLOC_MMAP_THRESHOLD_", "glibc.malloc.mmap_threshold", libc::M_MMAP_THRESHOLD, threshold),
        ("MALLOC_TRIM_THRESHOLD_", "glibc.malloc.trim_threshold", libc::M_TRIM_THRESHOLD, threshold),
        // Each arena keeps this much. Otherwise, the buffers of a transfer would be returned and faulted in again all the time.
        ("MALLOC_TOP_PAD_", "glibc.malloc.top_pad", libc::M_TOP_PAD, 2 << 20),
    ];
    let tunables = std::env::var("GLIBC_TUNABLES").unwrap_or_default();
    for (variable, tunable, parameter, value) in settings {
        if std::env::var_os(variable).is_none() && !tunables.contains(tunable) {
            // SAFETY: mallopt only stores the number, and no other thread is running yet. If it fails, the default
            // remains.
            let _ = unsafe { libc::mallopt(parameter, value) };
        }
    }
}

/// Does nothing, because other allocators have no such settings.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn limit_retained_memory() {}

/// Returns the free memory of all arenas to the operating system.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "calls into C: see inside")]
pub(crate) fn trim_memory() {
    // SAFETY: malloc_trim locks each arena, and touches only free memory.
    let _ = unsafe { libc::malloc_trim(0) };
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn trim_memory() {}
