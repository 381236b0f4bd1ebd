//! Catches the panics with which sled and raft-engine report damaged files, and notes all others for the next start.

use std::cell::Cell;
use std::panic::UnwindSafe;
use std::sync::Once;

use crate::last_run;

thread_local!(static SILENT: Cell<bool> = const { Cell::new(false) });

/// Runs `f`, and catches its panics without reporting them, because the process's panic hook may end the
/// process. Panics of other threads are reported as usual. The error is the panic's message, in one line.
pub(crate) fn catch_panic<R>(f: impl FnOnce() -> R + UnwindSafe) -> Result<R, String> {
    hook_panics();
    SILENT.set(true);
    let result = std::panic::catch_unwind(f);
    SILENT.set(false);
    result.map_err(|payload| {
        let text = payload.downcast_ref::<&str>().map(ToString::to_string);
        let text = text.or_else(|| payload.downcast_ref::<String>().cloned());
        text.unwrap_or_default().replace('\n', " ")
    })
}

/// After a panic that is not caught here, the next start verifies the files: the thread may have panicked
/// because they are wrong, and would do so again.
pub(crate) fn hook_panics() {
    static HOOKED: Once = Once::new();
    HOOKED.call_once(|| {
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !SILENT.get() {
                last_run::panicked();
                hook(info);
            }
        }));
    });
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn only_panics_that_are_caught_are_silent() {
        static SEEN: Mutex<Vec<String>> = Mutex::new(Vec::new());
        // Other tests set the hook.
        if eggs_testkit::passed_alone() {
            return;
        }
        std::panic::set_hook(Box::new(|info| {
            let what = info.payload().downcast_ref::<&str>().map(ToString::to_string);
            SEEN.lock().extend(what);
        }));
        let inner = || {
            // Meanwhile another thread panics.
            assert!(std::thread::spawn(|| panic!("theirs")).join().is_err());
            panic!("ours");
        };
        assert_eq!(catch_panic(inner), Err("ours".to_owned()));
        assert_eq!(catch_panic(|| 1), Ok(1));
        assert!(std::panic::catch_unwind(|| panic!("later")).is_err());
        assert_eq!(*SEEN.lock(), ["theirs", "later"]);
    }
}
