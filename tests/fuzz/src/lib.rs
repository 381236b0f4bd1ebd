//! Fuzz targets for the parsers that we wrote ourselves. `cargo xtask fuzz` runs them under libFuzzer, and
//! `tests/seeds.rs` without it.
//!
//! A target takes any bytes, and panics if its parser breaks a rule. Where a checksum guards a format, the
//! target corrects the checksum first, because the fuzzer would never guess it. The seeds are valid inputs,
//! from our own encoders where we have one.
//!
//! Some parsers are private files of large crates. They are included by their paths, so that those crates
//! need no instrumented build.

mod authority;
mod backups;
mod blocks;
mod forms;
mod memory;
mod mount_journal;
mod pages;
mod policies;

#[path = "../../../deploy/csi/src/grpc/authority.rs"]
mod csi_authority;
#[expect(dead_code, reason = "the rest of the file parses nothing")]
#[path = "../../../base/consensus/src/sled_state/leaf.rs"]
mod leaf;
#[path = "../../../client/trees/src/policy_text.rs"]
mod policy_text;
#[path = "../../../client/trees/src/sizes.rs"]
mod sizes;
#[cfg_attr(not(test), expect(dead_code, reason = "only the tests of the file use all of it"))]
#[path = "../../../client/trees/src/times/durations.rs"]
mod times;

/// A stub for the sibling module of `leaf`, which only stores values of this type.
mod page_files {
    pub(crate) type PageLocation = ();
}

use std::pin::pin;
use std::task::{Context, Poll, Waker};

#[derive(Debug)]
pub struct Target {
    pub name: &'static str,
    /// Panics if the parser breaks a rule with this input. Returns whether the input was valid, as all seeds
    /// must be.
    pub check: fn(&[u8]) -> bool,
    pub seeds: fn() -> Vec<Vec<u8>>,
}

pub const TARGETS: &[Target] = &[
    forms::FORM,
    forms::POLICY,
    authority::AUTHORITY,
    pages::PAGE,
    blocks::SEGMENT,
    blocks::JOURNAL,
    backups::MANIFEST,
    backups::RUN,
    mount_journal::JOURNAL,
    policies::TEXT,
    policies::STORED,
];

/// Polls a future once and returns its result. The future must only read and write memory.
fn expect_ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the future waits, but has nothing to wait for"),
    }
}
