//! Helpers shared by several test tiers, to query a running cluster and wait for its background work.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::Client;
use eggs_client::upkeep::Upkeep;
use serde_json::Value;

use crate::{Ctl, TOO_LONG, Up, runtime, stored_blocks, until};

/// Returns an instant after all completed operations and before all future ones.
pub fn now(up: &Up) -> u64 {
    runtime().block_on(async {
        let client = up.client().await;
        client.resolve("/").await.unwrap();
        client.now().0
    })
}

/// The number of blocks on all disks.
pub fn blocks(up: &Up) -> usize {
    let disks = std::fs::read_dir(up.data().join("disks")).unwrap();
    disks.map(|disk| stored_blocks(&disk.unwrap().path()).len()).sum()
}

/// Waits until all changes have reached the root.
pub async fn until_propagated(client: &Client) {
    let told = async {
        loop {
            let mut pages = Upkeep::new(client).unpropagated();
            let mut left = 0;
            while let Some(page) = pages.next().await.unwrap() {
                left += page.untold.len() + page.awaited.len();
            }
            if left == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TOO_LONG, told).await.expect("the janitor tells all totals");
}

/// Asserts that `du` of every directory equals the sum computed from listings.
pub fn assert_totals_are_right(ctl: &Ctl) {
    let by_path = |command: &str| {
        let Value::Array(rows) = ctl.ok(command).json() else { panic!("no array") };
        rows.into_iter()
            .map(|row| (format!("{}{}", row["path"], row["path_hex"]), row))
            .collect::<BTreeMap<_, _>>()
    };
    assert_eq!(by_path("du --json --exact /"), by_path("du --json --at now /"));
}

/// Waits until a new cluster has its policies.
pub fn until_hard_links_are_allowed(up: &Up) {
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    until("hard links are allowed", TOO_LONG, || {
        runtime.block_on(client.directory("/")).unwrap().allows_hard_links().then_some(())
    });
}
