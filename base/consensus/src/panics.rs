//! Catches the panics with which sled and raft-engine report damaged files, and records all other panics for
//! the next start.

use std::cell::Cell;
use std::panic::UnwindSafe;
use std::sync::Once;

use crate::last_run;

thread_local!(static SILENT: Cell<bool> = const { Cell::new(false) });

/// Runs `f` and catches its panics without invoking the process's panic hook, which may abort the process.
/// Panics in other threads are reported as usual. The error is the panic message, on one line.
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

/// Installs a panic hook that makes the next start verify the files after any panic that this module does not
/// catch. The thread may have panicked because the files are corrupt, and would otherwise panic again.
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
    fn only_caught_panics_skip_the_hook() {
        static SEEN: Mutex<Vec<String>> = Mutex::new(Vec::new());
        // Run in a separate process, because other tests also set the panic hook.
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
