use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_client::Refusal;
use eggs_proto::{InodeType, Time};
use eggs_trees::{
    Algorithm, ChecksumOptions, Details, ErrorKind, Event, FindOptions, Hint, ListingOptions, Observer,
    Order, Pattern, RemoveOptions, TotalsOptions, Trees, VerifyOptions, WalkOptions,
};
use parking_lot::Mutex;

use crate::{World, path};

const FILES: [&str; 4] = ["/d/a", "/d/e/b.log", "/d/e/f/c.log", "/d/zzz"];

/// Returns a `Trees` that records its events as strings, and a function that drains the recorded strings.
fn recorded(world: &World) -> (Trees, impl Fn() -> Vec<String> + use<>) {
    let words = Arc::new(Mutex::new(Vec::new()));
    let seen = words.clone();
    let trees = Trees::new(&world.client).observer(move |event: Event<'_>| match event {
        Event::Listing(path) => seen.lock().push(format!("{path}:")),
        Event::Listed(page) => seen.lock().extend(page.iter().map(|listed| listed.path.to_string())),
        Event::Walked { path, has_more, .. } => seen.lock().push(format!("{path} {has_more:?}")),
        Event::Summed { path, totals } => seen.lock().push(format!("{path} {}", totals.bytes)),
        Event::Matched { path, .. } | Event::Verified { path, .. } => seen.lock().push(path.to_string()),
        Event::NotVerified { path, .. } => seen.lock().push(format!("not {path}")),
        _ => {}
    });
    (trees, move || std::mem::take(&mut *words.lock()))
}

fn sorted(mut words: Vec<String>) -> Vec<String> {
    words.sort();
    words
}

#[tokio::test(flavor = "multi_thread")]
async fn totals_find_and_walk_report_a_tree() {
    let world = World::start().await;
    world.files(&FILES).await;
    let ((trees, events), view, top) = (recorded(&world), world.client.at(Time::ZERO), path("/d"));

    let totals = trees.totals(&view, &top, &TotalsOptions::new().report_depth(1)).await.unwrap();
    assert_eq!((totals.bytes, totals.files, totals.directories), (32, 4, 2));
    assert_eq!(events(), ["/d/e 22", "/d 32"]);
    let failed = trees.totals(&view, &path("/none"), &TotalsOptions::new()).await.unwrap_err();
    assert_eq!(failed.error().refusal(), Some(Refusal::NotFound));

    let logs = FindOptions::new().name(Pattern::typed("*.log").unwrap());
    assert_eq!(trees.find(&view, &top, &logs).await.unwrap().files, 2);
    assert_eq!(sorted(events()), ["/d/e/b.log", "/d/e/f/c.log"]);
    trees.find(&view, &top, &FindOptions::new().min_size(Some(5)).max_size(Some(10))).await.unwrap();
    assert_eq!(sorted(events()), ["/d/e/b.log", "/d/zzz"]);
    trees.find(&view, &top, &FindOptions::new().kind(InodeType::Directory).max_depth(Some(1))).await.unwrap();
    assert_eq!(events(), ["/d", "/d/e"]);

    let walked = trees.walk(&view, &top, &WalkOptions::new().max_depth(Some(2))).await.unwrap();
    assert_eq!((walked.files, walked.directories), (3, 2));
    let expected = [
        "/d:",
        "/d/a [true]",
        "/d/e [true]",
        "/d/e/b.log [true, true]",
        "/d/e/f [true, false]",
        "/d/zzz [false]",
    ];
    assert_eq!(events(), expected);

    struct StopsAtOnce(Arc<AtomicU64>);
    impl Observer for StopsAtOnce {
        fn event(&self, _: Event<'_>) {
            self.0.fetch_add(1, Relaxed);
        }

        fn has_stopped(&self) -> bool {
            true
        }
    }
    let count = Arc::new(AtomicU64::new(0));
    let trees = trees.observer(StopsAtOnce(count.clone()));
    let failed = trees.find(&view, &top, &FindOptions::new()).await.unwrap_err();
    assert_eq!((failed.error().kind(), count.load(Relaxed)), (ErrorKind::Stopped, 1));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn current_and_deleted_entries_are_listed() {
    let world = World::start().await;
    world.files(&FILES).await;
    let ((trees, events), view) = (recorded(&world), world.client.at(Time::ZERO));
    let list = async |text: &str, options: ListingOptions| {
        trees.list(&view, &path(text), &options).await.map(|_| events())
    };

    let all = list("/d/e", ListingOptions::new().recursive(true)).await.unwrap();
    assert_eq!(all, ["/d/e:", "/d/e/b.log", "/d/e/f", "/d/e/f:", "/d/e/f/c.log"]);
    let by_size = list("/d", ListingOptions::new().order(Order::LargestFirst)).await.unwrap();
    assert_eq!(by_size, ["/d:", "/d/zzz", "/d/a", "/d/e"]);
    assert_eq!(list("/d", ListingOptions::new().itself(true)).await.unwrap(), ["/d"]);

    trees.remove(&path("/d/zzz"), &RemoveOptions::new()).await.unwrap();
    let dead = ListingOptions::new().dead(true);
    assert_eq!(list("/d", dead.clone()).await.unwrap(), ["/d:", "/d/zzz"]);
    assert_eq!(list("/d/zzz", dead.clone()).await.unwrap(), ["/d/zzz"]);
    assert!(list("/d/zzz", dead.clone().died_before(Some(Time(1)))).await.unwrap().is_empty());
    assert_eq!(list("/d/z", dead).await.unwrap_err().error().refusal(), Some(Refusal::NotFound));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_checksum_and_inspect_work_on_files() {
    let world = World::start().await;
    world.files(&FILES).await;
    let ((trees, events), view) = (recorded(&world), world.client.at(Time::ZERO));

    let sum = trees.verify(&[path("/d")], &VerifyOptions::new().recursive(true)).await.unwrap();
    assert_eq!((sum.files, sum.bytes, sum.faults), (4, 32, 0));
    assert_eq!(sorted(events()), FILES);
    let failed = trees.verify(&[path("/d"), path("/d/a")], &VerifyOptions::new()).await.unwrap_err();
    assert_eq!(failed.error().hint(), Some(&Hint::VerifyRecursively));
    assert_eq!((failed.summary().files, failed.summary().refused), (1, 1));
    assert_eq!(events(), ["not /d", "/d/a"]);

    let checksum =
        async |options: ChecksumOptions| trees.checksum(&view, &path("/d/a"), &options).await.unwrap().hex;
    assert_eq!(
        checksum(ChecksumOptions::new()).await,
        checksum(ChecksumOptions::new().always_read(true)).await
    );
    assert_eq!(
        checksum(ChecksumOptions::new().algorithm(Algorithm::Blake3)).await,
        blake3::hash(b"/d/a").to_string()
    );

    let file = trees.inspect(&view, &path("/d/a")).await.unwrap();
    assert!(matches!(&file.details, Details::File(spans, _) if spans.len() == 1), "{file:?}");
    assert_eq!(trees.inspect(&view, &path("/d/a/")).await.unwrap_err().reason(), "not a directory");
    world.stop().await;
}
