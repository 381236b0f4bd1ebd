//! Tests each kind of queued change that is sent after its lease has expired and conflicts with a newer
//! change from another client. The queued change never undoes the newer one (HO-8). If it fails, no later
//! change is applied, and all contents can be undeleted (HO-7).
//!
//! The holder of the delegation uses a runtime without worker threads, so it is stalled while the other
//! client works.

use std::thread;

use eggs_client::{
    AttributeChanges, Client, CreateOptions, Directory, Durable, InodeId, LateFailure, ListOptions, Replace,
    Result, Time,
};
use eggs_proto::acl::DEFAULT;
use eggs_tests::{Up, bytes, runtime, scratch, until_hard_links_are_allowed, until_upgraded};
use tokio::runtime::Runtime;

use crate::up::held::hold;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Create,
    Rename,
    Move,
    Unlink,
    Rmdir,
    Chmod,
    Touch,
    Acl,
    Link,
    /// A link followed by an unlink, which are merged into a rename.
    LinkAndUnlink,
    /// The other client removes the directory of a new file.
    CreateInRemoved,
    /// Conditional changes whose conditions the other client does not violate.
    Undisturbed,
}

fn chmod(mode: u32) -> AttributeChanges {
    AttributeChanges { mode: Some(mode), ..Default::default() }
}

fn touch(mtime: u64) -> AttributeChanges {
    AttributeChanges { mtime: Some(Time(mtime)), ..Default::default() }
}

fn acl(value: &'static str) -> AttributeChanges {
    AttributeChanges { set_xattrs: vec![(DEFAULT.into(), value.into())], ..Default::default() }
}

/// Returns file contents that are large enough to need blocks.
fn contents() -> Vec<u8> {
    bytes(9000, 1)
}

/// Writes a file the way a mount does.
async fn write(directory: &Directory, name: &str) -> Result<InodeId> {
    let options = CreateOptions { replace: Replace::File, ..Default::default() };
    let mut writer = directory.create(name, &options).await?;
    writer.write(&contents()).await?;
    Ok(writer.publish_as(Replace::File, InodeId::NULL).await?.inode)
}

/// Queues the change, followed by the operations that `gzip` would do. Returns whether all of them are still
/// queued.
async fn queue(change: Change, holder: &Client, path: &str) -> Result<bool> {
    holder.hold_directories("holder", Durable::AtSync);
    let top = holder.make(path).directory().await?;
    hold(holder, &top).await;
    let sub = top.make("sub").directory().await?;
    let empty = top.make("empty").directory().await?;
    let file = top.make("f").file("old").await?.inode;
    for (directory, name) in [(&top, "draft"), (&sub, "draft"), (&top, "source")] {
        directory.make(name).file(name).await?;
    }
    holder.sync().await?;
    top.make("first").file("first").await?;
    match change {
        Change::Create => _ = write(&top, "new").await?,
        Change::Rename => _ = top.rename_to("draft", &top, "f", Replace::File).await?,
        Change::Move => _ = sub.rename_to("draft", &top, "f", Replace::File).await?,
        Change::Unlink => top.unlink("f").await?,
        Change::Rmdir => _ = top.rmdir("empty").await?,
        Change::Chmod => holder.set_attributes_inode(file, chmod(0o666)).await?,
        Change::Touch => holder.set_attributes_inode(file, touch(1)).await?,
        Change::Acl => holder.set_attributes_inode(sub.inode(), acl("older")).await?,
        Change::Link => _ = top.queue_link((b"f", file), &top, b"linked").await?,
        Change::LinkAndUnlink => {
            top.queue_link((b"f", file), &top, b"linked").await?;
            top.unlink("f").await?;
        }
        Change::CreateInRemoved => _ = write(&empty, "new").await?,
        Change::Undisturbed => {
            let made = write(&top, "made").await?;
            for (inode, changes) in [(made, chmod(0o600)), (made, touch(1)), (top.inode(), touch(1))] {
                holder.set_attributes_inode(inode, changes).await?;
            }
            top.rename_to("made", &top, "f", Replace::File).await?;
            sub.rename_to("draft", &top, "f", Replace::File).await?;
        }
    }
    write(&top.make("packed").directory().await?, "copy").await?;
    top.unlink("source").await?;
    Ok(holder.unsynced().contains(&(top.inode(), "first".into())))
}

/// Makes the newer change, and returns its path.
async fn interfere(change: Change, other: &Client, top: &str) -> Result<String> {
    let name = match change {
        Change::Create | Change::Undisturbed => "new",
        Change::Rmdir => "empty/new",
        Change::CreateInRemoved => "empty",
        Change::Acl => "sub",
        Change::Link | Change::LinkAndUnlink => "linked",
        _ => "f",
    };
    let path = format!("{top}/{name}");
    match change {
        Change::Chmod => other.set_attributes(&path, chmod(0o600)).await?,
        Change::Touch => other.set_attributes(&path, touch(2)).await?,
        Change::Acl => other.set_attributes(&path, acl("newer")).await?,
        Change::CreateInRemoved => _ = other.rmdir(&path).await?,
        _ => _ = other.make(&path).replace(Replace::File).file("newer").await?,
    }
    Ok(path)
}

async fn buried(client: &Client, failure: &LateFailure) -> Result<Vec<u8>> {
    let directory = client.directory_inode(failure.buried_in).await?;
    let dead = directory.list(ListOptions { dead: true, ..Default::default() }).all().await?;
    let entry =
        dead.iter().find(|entry| Some(&entry.name) == failure.buried_as.as_ref()).expect("a dead entry");
    Ok(client.open_inode(entry.target).await?.read_all(u64::MAX).await?.to_vec())
}

fn check(change: Change, up: &Up, running: &Runtime, other: &Client) {
    let stat = |path: &str| running.block_on(other.stat(path)).ok().map(|it| (it.inode, it.mode, it.mtime));
    let stopping = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // On a busy machine, the queue may be sent before the holder is stalled.
    let late = (0..10).find_map(|round| {
        let top = format!("/{change:?}{round}");
        let holder = stopping.block_on(up.client());
        let is_queued = stopping.block_on(Box::pin(queue(change, &holder, &top))).unwrap();
        (is_queued && stat(&format!("{top}/first")).is_none()).then_some((holder, top))
    });
    let (holder, top) = late.expect("no queue has outlived its lease");
    let path = running.block_on(interfere(change, other, &top)).unwrap();
    let newer = stat(&path);

    let fails = !matches!(change, Change::Unlink | Change::Undisturbed);
    let exists = |name| stat(&format!("{top}/{name}")).is_some();
    let remove = |name| stopping.block_on(holder.unlink(format!("{top}/{name}")));
    assert_eq!(remove("warm0").is_err(), fails, "a removal before the program knows");
    let failures = holder.late_failures();
    assert_eq!(stat(&path), newer);
    assert_eq!(!failures.is_empty(), fails, "{failures:?}");
    assert_eq!(["first", "packed", "source"].map(exists), [true, !fails, fails]);
    assert_eq!(failures.iter().any(|failure| failure.name == "copy"), fails);
    for failure in failures.iter().filter(|failure| failure.name == "copy" || failure.name == "new") {
        assert!(running.block_on(buried(other, failure)).unwrap() == contents());
    }
    remove("first").unwrap();
}

#[test]
fn changes_queued_past_lease_expiry_undo_nothing_and_stop_at_the_first_failure() {
    use Change::{
        Acl, Chmod, Create, CreateInRemoved, Link, LinkAndUnlink, Move, Rename, Rmdir, Touch, Undisturbed,
        Unlink,
    };
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let running = runtime();
    let other = running.block_on(up.client());
    running.block_on(until_upgraded(&other));
    until_hard_links_are_allowed(&up);
    let check = |change| check(change, &up, &running, &other);
    thread::scope(|scope| {
        let of_names = [Create, Rename, Move, Unlink, Rmdir, Link, LinkAndUnlink, CreateInRemoved];
        for change in of_names.into_iter().chain([Chmod, Touch, Acl, Undisturbed]) {
            thread::Builder::new()
                .name(format!("{change:?}"))
                .spawn_scoped(scope, move || check(change))
                .unwrap();
        }
    });
    up.ctl().ok("fsck");
    up.stop();
}
