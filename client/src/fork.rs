//! Notices that the program has forked, without a system call for each request.

use std::sync::atomic::{AtomicU32, Ordering};

/// The ID of this process, or 0 if it is not known.
static PROCESS: AtomicU32 = AtomicU32::new(0);

pub(crate) fn process_id() -> u32 {
    let known = PROCESS.load(Ordering::Acquire);
    if known != 0 {
        return known;
    }
    let id = std::process::id();
    // Without a lock, because a fork in between would inherit it. It does no harm if several threads get here.
    if forget_after_fork() {
        PROCESS.store(id, Ordering::Release);
    }
    id
}

/// Lets each new process forget [`PROCESS`]. Returns false if that is not possible.
#[cfg(unix)]
#[expect(unsafe_code, reason = "calls into C: see inside")]
fn forget_after_fork() -> bool {
    extern "C" fn forget() {
        PROCESS.store(0, Ordering::Release);
    }
    // SAFETY: The handler only stores to an atomic, which is allowed at any point after a fork.
    unsafe { libc::pthread_atfork(None, None, Some(forget)) == 0 }
}

#[cfg(not(unix))]
const fn forget_after_fork() -> bool {
    true
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "calls into C: see inside")]
    fn a_forked_process_gets_its_own_id() {
        assert_eq!([process_id(), process_id()], [std::process::id(); 2]);
        let mut status = -1;
        // SAFETY: The child only asks for its ID, and ends without running any destructor.
        unsafe {
            match libc::fork() {
                0 => libc::_exit(i32::from(process_id() != std::process::id())),
                child => assert_eq!(libc::waitpid(child, &raw mut status, 0), child),
            }
        }
        assert_eq!(status, 0, "the child has the ID of its parent");
    }
}
