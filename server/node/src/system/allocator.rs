//! Settings of the system's memory allocator, so that it returns freed memory to the operating system.
//!
//! By default, glibc gives each thread its own arena and keeps freed memory there. A store with a memory limit of 64
//! MiB and seven threads then uses up to 181 MiB, but about half of that with two arenas. mimalloc (219 MiB) and jemalloc
//! (159 MiB) use more.
//!
//! Freed buffers of large values stay for the next ones, because mapping each one again costs a page fault for every 4 KiB.
//! `shell/allocator.rs` decides when a node returns them.

/// Applies the settings that the environment does not override. Call it before the first thread is started.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "calls into C: see inside")]
pub fn limit_retained_memory() {
    let settings = [
        // A second arena costs little memory and halves the contention for the first.
        ("MALLOC_ARENA_MAX", "glibc.malloc.arena_max", libc::M_ARENA_MAX, 2),
        // Larger buffers are returned at once. The holes that they would leave would raise the peak.
        ("MALLOC_MMAP_THRESHOLD_", "glibc.malloc.mmap_threshold", libc::M_MMAP_THRESHOLD, 4 << 20),
        // The free end of an arena has room for the buffers of several requests.
        ("MALLOC_TRIM_THRESHOLD_", "glibc.malloc.trim_threshold", libc::M_TRIM_THRESHOLD, 16 << 20),
        // An arena that shrinks keeps this much.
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
