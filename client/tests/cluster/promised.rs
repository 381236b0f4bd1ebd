//! Checks that programs written against 0.1.0 keep working. Each call of that release is made once, with the
//! types that it had then. If something here no longer compiles or passes, compatibility is broken: do not
//! update the test.
//!
//! Calls that replace or erase blocks are made with empty arguments. The janitor's tests cover the rest.

mod since_0_2_0;
mod since_0_5_0;

use std::borrow::Cow;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::{
    AttributeChanges, BlockVerdict, Client, ClientError, ClusterSecret, CreateOptions, DEFAULT_SHUCKLE,
    DEFAULT_TIMEOUT, Death, Directory, DirectoryPolicies, Entry, Explanation, FetchEnd, FileReader,
    FileStream, FileWriter, Finding, FsckFinding, FsckProgress, FsckReport, Hop, LastDeaths, ListOptions,
    Listing, ManyReader, Metadata, NewAttributes, Options, Placement, Policies, PolicyKind, Published,
    ReadFile, Refusal, Replace, Resolved, Result, Rewrite, SMALL_FILE_BYTES_MAX, ShardState, SmallFile, Span,
    Verified,
};
use eggs_proto::{ClusterId, GroupId, InodeId, InodeType, ShardId, SpecialFile, StoreId, Time, pb};

use super::World;

fn secret_of(world: &World) -> Vec<u8> {
    let secret = std::fs::read_to_string(world.directory.path().join("cluster/secret")).unwrap();
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    secret.trim().as_bytes().chunks(2).map(byte).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_of_0_1_0_go_on_working() {
    let world = World::start().await;
    let options = Options {
        shuckle: vec![world.cluster.address().to_string()],
        timeout: Duration::from_secs(10),
        another_after: Duration::from_millis(500),
        secret: Some(ClusterSecret::new(secret_of(&world))),
        block_timeout: Duration::from_secs(10),
        hedge: true,
        hedge_after_max: Duration::from_secs(1),
        read_ahead: 32 << 20,
    };
    let client: Client = Client::connect(options).await.unwrap();
    let cluster: ClusterId = client.cluster_id();
    assert_eq!(cluster, world.client.cluster_id());
    assert_eq!(client.options().timeout, Duration::from_secs(10));
    names(&client).await.unwrap();
    contents(&client, &world).await.unwrap();
    batches(&client).await.unwrap();
    the_past(&client).await.unwrap();
    the_cluster(&client).await.unwrap();
    upkeep(&client).await.unwrap();
    client.close().await;
    world.stop().await;
}

async fn names(client: &Client) -> Result<()> {
    let attributes = NewAttributes { mode: 0o750, uid: 1, gid: 2, ..NewAttributes::default() };
    let names: InodeId = client.mkdir("/names", None).await?;
    let deep: InodeId = client.mkdir_all(b"/names/a/b").await?;
    let other: InodeId = client.mkdir_all_with("/names/c".to_owned(), Some(attributes)).await?;
    assert_eq!(client.resolve(Bytes::from_static(b"/names/a/b")).await?, deep);
    let metadata: Metadata = client.stat("/names/c").await?;
    assert_eq!((metadata.inode, metadata.kind, metadata.size), (other, InodeType::Directory, 0));
    assert_eq!((metadata.mode, metadata.uid, metadata.gid, metadata.crc), (0o750, 1, 2, None));
    assert!(metadata.is_directory() && !metadata.is_file() && !metadata.is_symlink());
    assert_eq!((metadata.parent, metadata.policies.is_some()), (Some(names), true));
    assert!(metadata.created_at > Time::default() && metadata.mtime <= client.now());
    assert_eq!(client.stat_inode(other).await?, metadata);

    let link: InodeId = client.symlink("/names/link", "a/b", &CreateOptions::default()).await?;
    let [target, same]: [Bytes; 2] =
        [client.read_link("/names/link").await?, client.read_link_inode(link).await?];
    assert_eq!((&target[..], &same[..]), (&b"a/b"[..], &b"a/b"[..]));
    let replaced: Option<InodeId> = client.rename("/names/link", "/names/moved", Replace::Refuse).await?;
    assert_eq!(replaced, None);
    client.exchange("/names/moved", "/names/c").await?;
    client.exchange("/names/moved", "/names/c").await?;
    client.unlink("/names/moved").await?;
    let changes = AttributeChanges {
        mode: Some(0o700),
        uid: Some(3),
        gid: Some(4),
        mtime: Some(Time(5)),
        atime: None,
        set_xattrs: vec![("user.a".into(), "b".into())],
        remove_xattrs: Vec::new(),
    };
    client.set_attributes("/names/c", changes.clone()).await?;
    client.set_attributes_inode(other, changes).await?;
    assert_eq!(client.stat("/names/c").await?.xattrs, [(Bytes::from("user.a"), Bytes::from("b"))]);

    let listing: Listing = client.list("/names", ListOptions::default()).await?;
    assert_eq!(listing.directory(), names);
    let entries: Vec<Entry> = listing.all().await?;
    let found: Vec<(Cow<'_, str>, InodeType)> =
        entries.iter().map(|entry| (entry.name_lossy(), entry.kind())).collect();
    assert_eq!(found, [("a".into(), InodeType::Directory), ("c".into(), InodeType::Directory)]);
    let mut pages: Listing = client.list_inode(names, ListOptions { page: 1, ..ListOptions::default() });
    let page: Option<Vec<Entry>> = pages.next_page().await?;
    assert_eq!(page.map(|page| page.len()), Some(1));
    let next: Option<Entry> = pages.next().await?;
    assert_eq!(next.map(|entry| (entry.target, entry.died_at, entry.metadata)), Some((other, None, None)));

    let directory: Directory = client.directory("/names").await?;
    assert_eq!(client.directory_inode(names).await?.inode(), directory.inode());
    let _: &Policies = directory.policies();
    let sub: Directory = directory.mkdir("sub", Some(attributes)).await?;
    assert_eq!(directory.directory("sub").await?.inode(), sub.inode());
    let resolved: Resolved = directory.lookup("sub").await?;
    assert_eq!((resolved.inode, resolved.directory), (sub.inode(), names));
    directory.symlink("link", "sub", &CreateOptions::default()).await?;
    let _: Option<InodeId> = directory.rename("link", "other", Replace::File).await?;
    let _: Option<InodeId> = directory.rename_to("other", &sub, "link", Replace::Refuse).await?;
    sub.unlink("link").await?;
    let died: Time = directory.rmdir("sub").await?;
    assert!(died > metadata.created_at);
    let _: Time = client.rmdir("/names/a/b").await?;

    let keep = pb::SnapshotPolicy { keep_versions: Some(5), ..pb::SnapshotPolicy::default() };
    let own = Policies { snapshot: Some(keep), ..Policies::default() };
    client.set_policy("/names", PolicyKind::PolicySnapshot, Some(own)).await?;
    client.set_policy("/names", PolicyKind::PolicySnapshot, None).await?;
    let DirectoryPolicies { own, effective } = client.policies("/names").await?;
    assert!(own.span.is_none() && effective.span.is_some());
    Ok(())
}

async fn contents(client: &Client, world: &World) -> Result<()> {
    let bytes = super::bytes(200_000, 1);
    client.mkdir("/contents", None).await?;
    let options = CreateOptions { attributes: None, replace: Replace::File, size_hint: Some(200_000) };
    let published: Published = client.put_bytes("/contents/a", bytes.clone(), &options).await?;
    assert_eq!((published.size, published.crc), (200_000, crc32fast::hash(&bytes)));
    assert_eq!(published.replaced, None);
    let mut moved = 0;
    let mut progress = |bytes: u64| moved = bytes;
    let mut input = Cursor::new(bytes.to_vec());
    let again: Published = client.put("/contents/a", &mut input, &options, &mut progress).await?;
    assert_eq!(again.replaced, Some(published.inode));
    let local = world.directory.path().join("local");
    std::fs::write(&local, &bytes).unwrap();
    let _: Published = client.put_file("/contents/b", &local, &options, &mut progress).await?;
    let _: Published = client.copy("/contents/b", "/contents/c", &options, &mut progress).await?;
    assert_eq!(moved, 200_000);

    let mut writer: FileWriter = client.create("/contents/written", &options).await?;
    writer.write(&bytes).await?;
    assert_eq!((writer.written(), writer.path()), (200_000, "/contents/written"));
    let _: Published = writer.finish().await?;
    client.create("/contents/left", &options).await?.abandon().await;

    let directory = client.directory("/contents").await?;
    let _: Published = directory.put_bytes("d", bytes.clone(), &options).await?;
    let _: Published = directory.put_file("e", &local, &options, &mut |_| {}).await?;
    let _: FileWriter = directory.create("f", &options).await?;

    let reader: FileReader = directory.open("d").await?;
    assert_eq!((reader.size(), reader.metadata().size, reader.inode()), (200_000, 200_000, reader.inode()));
    let part: Bytes = reader.read_at(100_000, 10).await?;
    assert_eq!(part, bytes[100_000..100_010]);
    let mut stream: FileStream = reader.stream(199_999);
    let last: Option<Bytes> = stream.next().await?;
    assert_eq!(last.as_deref(), Some(&bytes[199_999..]));
    let mut output = Vec::new();
    let written: u64 = reader.copy_to(&mut output, &mut |_| {}).await?;
    assert!(written == 200_000 && output == bytes);
    let file = std::fs::File::create(&local).unwrap();
    assert_eq!(reader.copy_to_file(file, &mut |_| {}).await?, 200_000);
    for path in ["a", "b", "c", "written", "e"] {
        let reader = client.open(format!("/contents/{path}")).await?;
        assert!(client.open_inode(reader.inode()).await?.read_all(1 << 20).await? == bytes, "{path}");
    }

    let spans: Vec<Span> = client.spans(reader.inode()).await?;
    assert_eq!(spans.iter().map(|span| u64::from(span.size)).sum::<u64>(), 200_000);
    let told: Explanation = client.explain("/contents/d", 0, 200_000).await?;
    assert_eq!((told.metadata.size, told.bytes, told.crc_right), (200_000, 200_000, Some(true)));
    assert!(told.failed.is_none() && told.spans == spans && !told.map.stores.is_empty());
    assert!(told.fetches.iter().any(|fetch| fetch.end == FetchEnd::Came && !fetch.took.is_zero()));
    let hops: [&Vec<Hop>; 2] = [&told.resolved, &told.mapped];
    let _: Vec<(GroupId, Arc<str>, Option<String>, Duration)> = hops
        .into_iter()
        .flatten()
        .map(|hop| (hop.group, hop.address.clone(), hop.host.clone(), hop.took))
        .collect();
    let Verified { findings, bytes, spans, blocks, block_bytes, lost } =
        client.verify(reader.inode(), false, &mut |_: u64| {}).await?;
    let findings: Vec<Finding> = findings;
    assert!(findings.is_empty() && !lost && block_bytes >= bytes && blocks >= spans, "{findings:?}");
    Ok(())
}

async fn batches(client: &Client) -> Result<()> {
    let directory = client.directory_inode(client.mkdir("/batches", None).await?).await?;
    let file = |name: &'static str, contents| SmallFile {
        name: name.into(),
        contents,
        attributes: None,
        replace: Replace::Refuse,
    };
    let full = Bytes::from(vec![7; SMALL_FILE_BYTES_MAX as usize]);
    let answers: Vec<Result<Published>> =
        directory.put_many(vec![file("a", "one".into()), file("b", full.clone())]).await;
    let files = answers.into_iter().map(|answer| Ok(answer?.inode)).collect::<Result<Vec<InodeId>>>()?;
    let paths = ["/batches/a", "/batches/b"];
    let found: Vec<Result<InodeId>> = client.find_many(&paths).await;
    assert_eq!(found.into_iter().collect::<Result<Vec<_>>>()?, files);
    let opened: Vec<Result<FileReader>> = client.open_many(&files).await;
    assert!(opened.iter().all(Result::is_ok));
    let readers: [ManyReader; 2] = [client.read_many(files), client.read_paths(&paths).await];
    for mut reader in readers {
        let mut contents = Vec::new();
        while let Some(read) = reader.next().await {
            let ReadFile { file, contents: bytes } = read?;
            let _: FileReader = file;
            contents.extend(bytes);
        }
        assert!(contents == ["one".into(), full.clone()]);
    }
    let gone: Vec<Result<()>> = directory.unlink_many(vec!["a".into(), "b".into()]).await;
    assert!(gone.iter().all(Result::is_ok));
    Ok(())
}

async fn the_past(client: &Client) -> Result<()> {
    let directory = client.mkdir("/past", None).await?;
    let options = CreateOptions::default();
    for name in ["/past/a", "/past/b"] {
        client.put_bytes(name, name.into(), &options).await?;
    }
    let then: Time = client.now();
    client.unlink("/past/a").await?;
    client.unlink("/past/b").await?;
    let resolved: Resolved = client.resolve_at("/past/a", then).await?;
    assert_eq!((resolved.directory, resolved.metadata.size), (directory, 7));
    assert!(resolved.created_at < then && resolved.policies.span.is_some());
    assert_eq!(client.open_at("/past/a", then).await?.read_all(9).await?, "/past/a");
    let deaths: Vec<Death> = client.deaths("/past/a", Time::default()).await?;
    let death: Death = client.death_of("/past/a", then).await?;
    assert_eq!(deaths, std::slice::from_ref(&death));
    assert!(death.was_there(then) && death.owned && death.directory == directory);
    client.mkdir_all("/tree/below").await?;
    client.rmdir("/tree/below").await?;
    client.rmdir("/tree").await?;
    let tree: Death = client.death_of("/tree", Time::default()).await?;
    let began: Time = client.removal_began(&tree).await?;
    assert!(began < tree.died_at && death.created_at < then);
    let created: Time = client.undelete(&death, directory, "again").await?;
    assert!(created > then);

    let dead = ListOptions {
        at: Time::default(),
        dead: true,
        since: then,
        until: client.now(),
        prefix: Bytes::new(),
        after: Bytes::new(),
        attributes: false,
        page: 0,
    };
    let entries = client.list("/past", dead).await?.all().await?;
    let of_entry = Death::of(directory, &entries[0]).expect("a death");
    assert_eq!((&of_entry.name, of_entry.target), (&death.name, death.target));
    let mut last = LastDeaths::new(directory);
    let mut left: Vec<Death> = entries.iter().filter_map(|entry| last.next(entry)).collect();
    left.extend(last.end());
    left.retain(|death| death.owned);
    assert_eq!(left.len(), 1, "{left:?}");
    let undeleted: Vec<Result<()>> = client.undelete_many(directory, &left).await;
    assert!(undeleted.iter().all(Result::is_ok), "{undeleted:?}");

    client.unlink("/past/again").await?;
    client.purge(&client.death_of("/past/again", Time::default()).await?).await?;
    client.unlink("/past/b").await?;
    let left = client.deaths("/past/b", Time::default()).await?;
    let left: Vec<Death> = left.into_iter().filter(|death| death.owned).collect();
    let purged: Vec<Result<()>> = client.purge_many(directory, &left).await;
    assert!(purged.len() == 1 && purged[0].is_ok(), "{purged:?}");
    Ok(())
}

async fn the_cluster(client: &Client) -> Result<()> {
    assert_eq!((DEFAULT_SHUCKLE, DEFAULT_TIMEOUT), ("127.0.0.1:5000", Duration::from_secs(30)));
    let map: pb::ClusterMapReply = client.cluster_map().await?;
    let services: Vec<u64> = map.block_services.iter().map(|service| service.id).collect();
    let states: Vec<ShardState> = client.shard_states().await?;
    assert!(states.len() == 256 && states.iter().all(|state| state.status.is_ok()));
    let stats: Vec<(String, Result<Vec<pb::BlockServiceStats>>)> = client.block_stats().await?;
    assert_eq!(stats.len(), 1);
    let _: Vec<pb::TransactionInfo> = client.transactions().await?;
    client.set_flags(&services[..1], 1, 0).await?;
    client.set_flags(&services[..1], 0, 1).await?;
    assert!(client.forget_block_services(&[1]).await.is_err());
    let directory = client.resolve("/names").await?;
    let job: pb::Job = client.put_restripe(directory, "/names").await?;
    // The job may already have finished.
    let _: Result<pb::Job> = client.cancel_job(job.id).await;
    let _: Vec<pb::EdenFile> = client.eden_files(0).await?;
    let stores: Vec<pb::StoreInfo> = client.stores().await?;
    let groups: Vec<pb::GroupPlace> = client.groups().await?;
    assert!(!stores.is_empty() && groups.len() == 258);
    assert!(client.set_replicas(GroupId(0), &[StoreId(1)], None, false).await.is_err());
    let _: Result<()> = client.drain_host("nobody", true).await;
    let seen: Option<usize> = client.wait_for(Duration::ZERO, |map| Some(map.block_services.len())).await?;
    assert_eq!(seen, Some(services.len()));
    let FsckReport { findings, directories, directories_reached, .. } =
        client.fsck(|progress: FsckProgress| assert!(progress.shards_checked <= 256)).await?;
    let words =
        |finding: &FsckFinding| format!("{} {} {}", finding.invariant, finding.place, finding.message);
    assert!(findings.is_empty(), "{:?}", findings.iter().map(words).collect::<Vec<_>>());
    assert!(directories >= directories_reached);
    Ok(())
}

async fn upkeep(client: &Client) -> Result<()> {
    let file = client.resolve("/contents/d").await?;
    let shard: ShardId = file.shard();
    let files: pb::ListFilesReply = client.files_of_shard(shard, InodeId(0), 1000).await?;
    assert!(files.files.iter().any(|listed| listed.file == file.0));
    let span: Span = client.span_of(file, 0).await?.expect("a span");
    let service = span.blocks.as_ref().expect("blocks").blocks[0].block_service;
    let _: pb::ListServiceFilesReply = client.files_of_service(shard, service, InodeId(0), 1000).await?;
    let _: pb::ListGarbageReply = client.garbage_of_shard(shard, InodeId(0), 1000).await?;
    let pieces: Vec<Bytes> = client.read_block(file, &span, 0, Duration::from_secs(10)).await?;
    assert!(!pieces.is_empty());
    let directory = client.directory("/contents").await?;
    assert_eq!(directory.spans_to_store(200_000), 1);
    assert!(!directory.would_store_otherwise(&[span]));
    let mut rewrite: Rewrite = client.rewrite(file, &directory).await?;
    while let Some(bytes) = rewrite.read().await? {
        rewrite.write(&bytes).await?;
    }
    let _: u64 = rewrite.finish().await?;
    client.record_scrub(shard, vec![file.0]).await?;
    client.abandon_placements(shard, &[]).await?;
    client.forget_garbage(shard, Vec::new()).await?;
    let placed: Vec<Result<Placement>> = client.place_replacements(shard, Vec::new()).await?;
    let swapped: Vec<Result<()>> = client.swap_blocks(shard, Vec::new()).await?;
    let checked: Vec<BlockVerdict> = client.check_blocks(Vec::new()).await;
    let erased: Vec<std::result::Result<Bytes, String>> = client.erase_blocks(Vec::new()).await;
    assert!(placed.is_empty() && swapped.is_empty() && checked.is_empty() && erased.is_empty());
    Ok(())
}

/// `InodeType` must not gain variants. Pipes, sockets and devices were added later, and appear as files to
/// programs written against 0.1.0.
#[test]
fn inode_type_variants_are_unchanged() {
    let what = |kind: InodeType| match kind {
        InodeType::Directory => "directory",
        InodeType::File => "file",
        InodeType::Symlink => "link",
    };
    let pipe = InodeId::new(InodeType::File, ShardId(1), 1).of_special_file(SpecialFile::Fifo);
    assert_eq!(pipe.kind().map(what), Some("file"));
}

/// A program may match on errors exhaustively, so a new variant would break its build.
#[test]
fn error_variants_are_unchanged() {
    let what = |error: &ClientError| match error {
        ClientError::Refused { kind, reason: _, path: _ } => match kind {
            Refusal::NotFound
            | Refusal::Exists
            | Refusal::NotDirectory
            | Refusal::IsDirectory
            | Refusal::NotEmpty
            | Refusal::InvalidName
            | Refusal::NameTooLong
            | Refusal::TooLarge
            | Refusal::Changed
            | Refusal::Busy
            | Refusal::NoAttribute
            | Refusal::NotOwned
            | Refusal::IsRoot
            | Refusal::Loop
            | Refusal::TooDeep
            | Refusal::NoSpace
            | Refusal::Expired
            | Refusal::PermissionDenied
            | Refusal::Invalid
            | Refusal::Other => "refused",
        },
        ClientError::Unreachable { tried: _, after: _ } => "unreachable",
        ClientError::DataLost { file: _, path: _, offset: _, missing: _ } => "lost",
        ClientError::Corrupt { file: _, path: _, what: _ } => "corrupt",
        ClientError::WriteFailed { path: _, what: _ } => "not written",
        ClientError::Invalid(_) => "invalid",
        ClientError::Protocol(_) => "protocol",
        ClientError::Local { what: _, error: _ } => "local",
    };
    let error = ClientError::Unreachable { tried: "a".to_owned(), after: Duration::ZERO };
    assert_eq!(what(&error), "unreachable");
    assert!(error.is_unreachable() && !error.is_not_found() && !error.is_exists());
    assert_eq!(error.refusal(), None);
}
