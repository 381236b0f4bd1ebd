//! SH-15: the machine replies to any input and stays consistent.

use bytes::Bytes;
use eggs_machine::Tx;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, InodeType, ServiceError as _, ShardError, ShardId, Time, limits, pb};
use proptest::prelude::*;
use prost::Message;

use crate::support::*;

/// Generates inode ids: null, real ones, near misses, other shards and types, and random values.
fn ids() -> impl Strategy<Value = u64> {
    let id = |kind, shard, counter| InodeId::new(kind, ShardId(shard), counter).0;
    prop_oneof![
        Just(0),
        Just(ROOT),
        (0u64..5).prop_map(move |n| id(InodeType::Directory, 1, n)),
        (0u64..8).prop_map(move |n| id(InodeType::File, 1, n)),
        (0u64..3).prop_map(move |n| id(InodeType::Symlink, 1, n)),
        (0u64..3).prop_map(move |n| id(InodeType::File, 2, n)),
        Just(u64::MAX),
        any::<u64>(),
    ]
}

fn numbers() -> impl Strategy<Value = u32> {
    prop_oneof![0u32..4, Just(u32::MAX), Just(limits::SPAN_BYTES_MAX), any::<u32>()]
}

fn times() -> impl Strategy<Value = u64> {
    prop_oneof![0u64..3, Just(u64::MAX), Just(u64::MAX - 1), any::<u64>(), Just(1001 * SECOND)]
}

fn names() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        prop::sample::select(vec!["a", "b", "d", "", ".", "..", "a/b", "a\0"]).prop_map(Bytes::from),
        prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from),
    ]
}

fn new_spans() -> impl Strategy<Value = Option<pb::NewSpan>> {
    let body = prop_oneof![
        Just(None),
        Just(Some(pb::new_span::Body::Zeros(pb::Done {}))),
        names().prop_map(|bytes| Some(pb::new_span::Body::Inline(bytes))),
        (prop::array::uniform5(numbers()), 0usize..8, prop::collection::vec(any::<u64>(), 0..3)).prop_map(
            |([storage_class, data, parity, stripes, cell_size], blocks, avoid)| {
                let block = pb::NewBlock { crc: 1, cell_crcs: vec![2] };
                let blocks = vec![block; blocks];
                Some(pb::new_span::Body::Blocks(pb::NewBlocks {
                    busy: vec![1, 1, u64::MAX],
                    storage_class,
                    data,
                    parity,
                    stripes,
                    cell_size,
                    blocks,
                    spills: avoid.len() % 2 == 1,
                    avoid,
                    fitting: None,
                }))
            }
        ),
    ];
    let wild = (times(), numbers(), any::<u32>(), body).prop_map(|(offset, size, crc, body)| pb::NewSpan {
        offset,
        size,
        crc,
        body,
    });
    prop_oneof![
        Just(None),
        Just(Some(inline_span(0, b"good"))),
        Just(Some(blocks_span(0, 100, 1, 4, 2))),
        wild.prop_map(Some),
    ]
}

fn reserving_ops() -> impl Strategy<Value = Op> {
    let reserve = (ids(), prop::array::uniform3(numbers())).prop_map(|(directory, numbers)| {
        let [storage_class, data, parity] = numbers;
        let reserve =
            Some(pb::ReservedLayout { storage_class, data, parity, fitting: None, is_small: false });
        Op::StartEden(pb::StartEden { directory, reserve, ..Default::default() })
    });
    let link = (ids(), times(), certifications(), new_spans(), more());
    let link = link.prop_map(|(file, cookie, certify, span, more)| {
        let contents = Some(pb::ReservedContents { attributes: None, more, span });
        Op::LinkEden(pb::LinkEden { file, cookie, certify, directory: ROOT, contents, ..Default::default() })
    });
    prop_oneof![reserve, link].boxed()
}

fn certifications() -> impl Strategy<Value = Option<pb::CertifySpan>> {
    let proofs = prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from), 0..7);
    prop::option::of((times(), proofs).prop_map(|(offset, proofs)| pb::CertifySpan { offset, proofs }))
}

fn attributes() -> impl Strategy<Value = Option<pb::NewAttributes>> {
    let all = (any::<u32>(), prop::option::of(times()));
    prop::option::of(all.prop_map(|(mode, mtime)| pb::NewAttributes { mode, uid: mode, gid: mode, mtime }))
}

fn more() -> impl Strategy<Value = Option<pb::MoreAttributes>> {
    let xattrs = prop::collection::vec((names(), names()), 0..3);
    prop::option::of((prop::option::of(times()), times(), xattrs).prop_map(|(atime, identity, xattrs)| {
        let xattr = |(name, value)| pb::ExtendedAttribute { name, value };
        let xattrs = xattrs.into_iter().map(xattr).collect();
        pb::MoreAttributes {
            atime,
            born_at: atime,
            xattrs,
            identity,
            scratch: false,
            inheritance: (identity % 4) as i32,
        }
    }))
}

fn special_files() -> impl Strategy<Value = u32> {
    prop::sample::select(vec![0, 0, 0, 1, 2, 3, 12, u32::MAX])
}

/// Generates the name that a step says an inode came from or went to.
fn other() -> impl Strategy<Value = Option<pb::OtherName>> {
    prop::option::of((ids(), names()).prop_map(|(directory, name)| pb::OtherName {
        directory,
        name,
        died_at: 0,
    }))
}

fn loans() -> impl Strategy<Value = Vec<pb::Loan>> {
    prop::collection::vec((ids(), ids()).prop_map(|(lender, borrower)| pb::Loan { lender, borrower }), 0..3)
}

fn link_ops() -> impl Strategy<Value = Op> {
    (ids(), ids(), names(), times(), 0..6).prop_map(|(file, new_directory, new_name, at, kind)| match kind {
        0..4 => Op::HardLink(pb::HardLink {
            file,
            directory: ROOT,
            name: "a".into(),
            new_directory,
            new_name,
            replace: kind,
        }),
        _ => Op::MarkLink(pb::MarkLink { link: InodeId(file).for_links().0, named: kind == 4, at }),
    })
}

fn sharing_ops() -> impl Strategy<Value = Op> {
    let pieces = (ids(), prop_oneof![Just((0, 1, false)), (times(), times(), any::<bool>())]).prop_map(
        |(lender, (source_offset, size, zeros))| pb::Piece {
            lender,
            source_offset,
            size,
            zeros,
            ..Default::default()
        },
    );
    (0u8..8, prop::collection::vec(pieces, 0..3), loans()).prop_map(|(kind, pieces, loans)| {
        let files: Vec<u64> = loans.iter().map(|loan| loan.lender).collect();
        let first = files.first().copied().unwrap_or(0);
        match kind {
            0 => Op::Lend(pb::Lend { loans }),
            1 => Op::ReturnLoans(pb::ReturnLoans { loans }),
            2 => Op::TrustLoans(pb::TrustLoans { unsure_since: first }),
            3 => Op::SetSharing(pb::SetSharing { directory: first, share: Some(true) }),
            4 => Op::StartEden(pb::StartEden { directory: ROOT, lenders: files, ..Default::default() }),
            _ => {
                let Op::PutSmall(put) = put_small(ROOT, "a", b"own", pb::Replace::File) else {
                    unreachable!()
                };
                let pieces = Some(pb::NewPieces { pieces, restripe: true, ..Default::default() });
                Op::PutSmall(pb::PutSmall { pieces, appends: true, expected: first, ..put })
            }
        }
    })
}

// The large strategies are boxed. Without optimisation, a union of their value trees overflows the stack.
pub fn client_ops() -> impl Strategy<Value = Op> {
    let xattrs = prop::collection::vec(
        (names(), names()).prop_map(|(name, value)| pb::ExtendedAttribute { name, value }),
        0..3,
    );
    let policies = (numbers(), prop::collection::vec(prop::array::uniform3(numbers()), 0..3)).prop_map(
        |(cell_size, rules)| pb::Policies {
            stripe: Some(pb::StripePolicy { cell_size }),
            span: Some(pb::SpanPolicy {
                rules: rules
                    .into_iter()
                    .map(|[max_size, data, parity]| pb::SpanRule { max_size, data, parity })
                    .collect(),
            }),
            ..Default::default()
        },
    );
    prop_oneof![
        sharing_ops(),
        prop_oneof![4 => link_ops(), 1 => reserving_ops()],
        (ids(), attributes(), new_spans(), more()).prop_map(|(directory, attributes, span, more)| {
            Op::StartEden(pb::StartEden {
                directory,
                attributes,
                note: "é".repeat(900),
                span,
                more,
                lenders: Vec::new(),
                may_move: directory % 2 == 0,
                reserve: None,
            })
        }),
        (ids(), times(), certifications(), new_spans()).prop_map(|(file, cookie, certify, span)| {
            Op::ExtendEden(pb::ExtendEden { file, cookie, certify, span, ..Default::default() })
        }),
        (ids(), times(), prop::collection::vec(numbers(), 0..4)).prop_map(|(file, cookie, indexes)| {
            Op::ReplaceBlocks(pb::ReplaceBlocks { file, cookie, indexes, avoid: vec![1], may_narrow: false })
        }),
        (ids(), times(), certifications(), ids(), names(), any::<i32>(), times()).prop_map(
            |(file, cookie, certify, directory, name, replace, size)| {
                Op::LinkEden(pb::LinkEden {
                    file,
                    cookie,
                    certify,
                    directory,
                    name,
                    replace,
                    size,
                    crc: 0,
                    ..Default::default()
                })
            }
        ),
        (ids(), times()).prop_map(|(file, cookie)| Op::AbandonEden(pb::AbandonEden { file, cookie })),
        (ids(), names(), names(), any::<bool>(), attributes(), 0i32..3, more(), special_files()).prop_map(
            |(directory, name, bytes, symlink, attributes, replace, more, special_file)| {
                Op::PutSmall(pb::PutSmall {
                    placeholder: bytes.is_empty(),
                    directory,
                    name,
                    bytes,
                    symlink,
                    attributes,
                    replace,
                    more,
                    special_file,
                    device: special_file,
                    ..Default::default()
                })
            }
        ),
        (ids(), names(), names(), 0i32..3).prop_map(|(directory, old_name, new_name, replace)| {
            Op::Rename(pb::Rename { directory, old_name, new_name, replace })
        }),
        Just(Op::TakeNumbers(pb::TakeNumbers {})),
        (ids(), names(), names(), ids()).prop_map(|(directory, name, other_name, target)| {
            Op::Exchange(pb::Exchange { directory, name, other_name, target, ..Default::default() })
        }),
        (ids(), names(), times(), ids(), names()).prop_map(|(directory, name, died_at, target, new_name)| {
            Op::Undelete(pb::Undelete { directory, name, died_at, target, new_name })
        }),
        (ids(), names(), times(), ids()).prop_map(|(directory, name, died_at, target)| {
            Op::Purge(pb::Purge { directory, name, died_at, target, owned: target % 2 == 0, removal: None })
        }),
        (ids(), names(), ids()).prop_map(|(directory, name, expected)| Op::Unlink(pb::Unlink {
            directory,
            name,
            expected,
            ..Default::default()
        })),
        (ids(), prop::option::of(times()), xattrs, prop::collection::vec(names(), 0..2)).prop_map(
            |(inode, mtime, set_xattrs, remove_xattrs)| {
                let mode = Some(u32::MAX);
                let set =
                    pb::SetAttributes { inode, mtime, mode, set_xattrs, remove_xattrs, ..Default::default() };
                Op::SetAttributes(set)
            }
        ),
        (ids(), any::<i32>(), prop::option::of(policies)).prop_map(|(directory, kind, value)| Op::SetPolicy(
            pb::SetPolicy { directory, kind: kind % 6, value }
        )),
        numbers().prop_map(|limit| Op::ExpireEden(pb::ExpireEden { limit })),
        local_ops(),
        version_ops(),
    ]
    .boxed()
}

/// Generates version operations. The entries include the files and instants of [`populated_shard`].
fn version_ops() -> impl Strategy<Value = Op> {
    let entries = || {
        let died_at = prop_oneof![Just(0), times(), (1000u64..1012).prop_map(|seconds| seconds * SECOND)];
        let entry = |(name, died_at, target)| pb::VersionEntry { name, died_at, target };
        prop::option::of((names(), died_at, ids()).prop_map(entry))
    };
    prop_oneof![
        (ids(), names(), attributes()).prop_map(|(directory, name, attributes)| {
            Op::AddMarker(pb::AddMarker { directory, name, attributes })
        }),
        (ids(), entries(), entries(), times(), names()).prop_map(
            |(directory, dropped, newest, seen_until, revive_as)| {
                Op::DropVersion(pb::DropVersion {
                    directory,
                    dropped,
                    newest,
                    seen_until,
                    second_seen_until: seen_until,
                    revive_as,
                    part: None,
                })
            }
        ),
        (ids(), entries(), times(), any::<Option<bool>>()).prop_map(
            |(directory, entry, until, legal_hold)| {
                Op::LockVersion(pb::LockVersion { directory, entry, until, legal_hold })
            }
        ),
    ]
}

pub fn local_ops() -> impl Strategy<Value = Op> {
    prop_oneof![
        (ids(), prop::collection::vec(names(), 0..4), attributes(), more()).prop_map(
            |(parent, names, attributes, more)| {
                let on_the_way = attributes;
                Op::LocalMkdir(pb::LocalMkdir { parent, names, on_the_way, attributes, more })
            }
        ),
        (ids(), names(), ids())
            .prop_map(|(parent, name, target)| { Op::LocalRmdir(pb::LocalRmdir { parent, name, target }) }),
        (ids(), names(), ids(), ids(), names(), 0i32..3).prop_map(
            |(old_directory, old_name, target, new_directory, new_name, replace)| {
                Op::LocalMove(pb::LocalMove {
                    old_directory,
                    old_name,
                    target,
                    new_directory,
                    new_name,
                    replace,
                })
            }
        ),
        (ids(), names(), ids(), ids(), names(), ids()).prop_map(
            |(directory, name, target, other_directory, other_name, other_target)| {
                Op::LocalExchange(pb::LocalExchange {
                    directory,
                    name,
                    target,
                    other_directory,
                    other_name,
                    other_target,
                })
            }
        ),
    ]
    .boxed()
}

pub fn steps() -> impl Strategy<Value = Op> {
    let transaction = || prop_oneof![0u64..4, Just(u64::MAX)];
    prop_oneof![
        (transaction(), ids(), attributes()).prop_map(|(transaction, owner, attributes)| {
            Op::CreateDirectory(pb::CreateDirectory { transaction, owner, attributes, ..Default::default() })
        }),
        (transaction(), ids()).prop_map(|(transaction, directory)| {
            Op::DiscardDirectory(pb::DiscardDirectory { transaction, directory })
        }),
        (transaction(), ids(), ids()).prop_map(|(transaction, directory, owner)| {
            Op::LockDirectory(pb::LockDirectory { transaction, directory, owner, removed: owner % 2 == 0 })
        }),
        (transaction(), ids()).prop_map(|(transaction, directory)| {
            Op::UnlockDirectory(pb::UnlockDirectory { transaction, directory })
        }),
        (transaction(), ids()).prop_map(|(transaction, directory)| {
            Op::RemoveDirectory(pb::RemoveDirectory { transaction, directory })
        }),
        (transaction(), ids(), names(), ids()).prop_map(|(transaction, directory, name, target)| {
            Op::LockEdge(pb::LockEdge { transaction, directory, name, target, areas: Vec::new() })
        }),
        (transaction(), ids(), names()).prop_map(|(transaction, directory, name)| {
            Op::UnlockEdge(pb::UnlockEdge { transaction, directory, name })
        }),
        (transaction(), ids(), names(), ids(), 0i32..3, other()).prop_map(
            |(transaction, directory, name, target, replace, came_from)| {
                Op::LinkEdge(pb::LinkEdge {
                    transaction,
                    directory,
                    name,
                    target,
                    replace,
                    came_from,
                    replaced_directory: 0,
                    by: String::new(),
                    areas: Vec::new(),
                })
            }
        ),
        (transaction(), ids(), names(), ids(), any::<bool>(), other()).prop_map(
            |(transaction, directory, name, target, owned, went_to)| {
                Op::UnlinkEdge(pb::UnlinkEdge {
                    transaction,
                    directory,
                    name,
                    target,
                    owned,
                    died_at: target,
                    went_to,
                    by: String::new(),
                })
            }
        ),
        (transaction(), ids(), ids()).prop_map(|(transaction, directory, owner)| {
            Op::SetOwner(pb::SetOwner { transaction, directory, owner })
        }),
        (transaction(), ids(), prop::collection::vec(names(), 0..4), attributes()).prop_map(
            |(transaction, owner, names, attributes)| {
                let on_the_way = attributes;
                let create = pb::CreateDirectories {
                    transaction,
                    owner,
                    names,
                    on_the_way,
                    attributes,
                    areas: Vec::new(),
                };
                Op::CreateDirectories(create)
            }
        ),
        (transaction(), ids(), prop::collection::vec(names(), 0..4)).prop_map(
            |(transaction, directory, names)| {
                Op::DiscardDirectories(pb::DiscardDirectories { transaction, directory, names })
            }
        ),
        (transaction(), ids(), names(), ids(), ids(), other()).prop_map(
            |(transaction, directory, name, target, new_target, other)| {
                let step = pb::ExchangeEdge {
                    transaction,
                    directory,
                    name,
                    target,
                    new_target,
                    other,
                    by: String::new(),
                    areas: Vec::new(),
                };
                Op::ExchangeEdge(step)
            }
        ),
        (transaction(), ids(), names(), ids(), ids(), times()).prop_map(
            |(transaction, directory, name, target, new_target, exchanged_at)| {
                Op::SettleEdge(pb::SettleEdge {
                    transaction,
                    directory,
                    name,
                    target,
                    new_target,
                    exchanged_at,
                    ..Default::default()
                })
            }
        ),
        (transaction(), prop::collection::vec((ids(), ids()), 0..4)).prop_map(|(transaction, owners)| {
            let owner = |(directory, owner)| pb::DirectoryOwner { directory, owner };
            Op::SetOwners(pb::SetOwners { transaction, owners: owners.into_iter().map(owner).collect() })
        }),
        (transaction(), ids(), ids()).prop_map(|(transaction, directory, owner)| {
            Op::ReviveDirectory(pb::ReviveDirectory { transaction, directory, owner })
        }),
        (transaction(), ids(), names(), times(), ids(), 0u8..6).prop_map(
            |(transaction, directory, name, died_at, target, kind)| match kind {
                0 => Op::UndeleteEdge(pb::UndeleteEdge {
                    transaction,
                    directory,
                    new_name: name.clone(),
                    name,
                    died_at,
                    target,
                }),
                1 => Op::LockDeadEdge(pb::LockDeadEdge {
                    transaction,
                    directory,
                    name,
                    died_at,
                    target,
                    areas: Vec::new()
                }),
                2 => Op::PurgeDeadEdge(pb::PurgeDeadEdge {
                    transaction,
                    directory,
                    name,
                    died_at,
                    target,
                    removal: None
                }),
                3 => Op::PurgeFile(pb::PurgeFile { transaction, file: target }),
                4 => Op::PurgeDirectory(pb::PurgeDirectory { transaction, directory }),
                _ => Op::FreeDeadEdge(pb::FreeDeadEdge {
                    transaction,
                    directory,
                    name,
                    died_at,
                    lives: target % 2 == 0,
                }),
            },
        ),
        // Keep the floor low, or every other step would be refused.
        (prop::collection::vec(4u64..9, 0..3), 0u64..2).prop_map(|(transactions, floor)| {
            Op::ForgetTransactions(pb::ForgetTransactions { transactions, floor })
        }),
    ]
    .boxed()
}

pub fn janitor_ops() -> impl Strategy<Value = Op> {
    let proofs =
        || prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from), 0..7);
    prop_oneof![
        (
            ids(),
            times(),
            prop::collection::vec(numbers(), 0..4),
            prop::collection::vec(times(), 0..4),
            prop::collection::vec(0u64..9, 0..3),
        )
            .prop_map(|(file, offset, indexes, blocks, services)| {
                let avoid = services.clone();
                let only = services;
                Op::PlaceReplacements(pb::PlaceReplacements { file, offset, indexes, blocks, avoid, only })
            }),
        (ids(), times(), proofs())
            .prop_map(|(eden, cookie, proofs)| { Op::SwapBlocks(pb::SwapBlocks { eden, cookie, proofs }) }),
        (ids(), ids(), times(), certifications()).prop_map(|(file, eden, cookie, certify)| {
            Op::SwapContents(pb::SwapContents { file, eden, cookie, certify })
        }),
        prop::collection::vec(ids(), 0..4).prop_map(|files| Op::RecordScrub(pb::RecordScrub { files })),
        prop::collection::vec((ids(), 0u64..9, times(), proofs()), 0..4).prop_map(|blocks| {
            let erased = |(file, block_service, block, proofs): (u64, u64, u64, Vec<Bytes>)| {
                let proof = proofs.into_iter().next().unwrap_or_default();
                pb::ErasedBlock { file, block_service, block, proof }
            };
            Op::ForgetGarbage(pb::ForgetGarbage {
                blocks: blocks.into_iter().map(erased).collect(),
                loans: Vec::new(),
            })
        }),
    ]
    .boxed()
}

fn reads() -> impl Strategy<Value = Read> {
    prop_oneof![
        (ids(), times(), any::<bool>()).prop_map(|(id, time, in_writing)| if in_writing {
            Read::StatEden(pb::StatEden { file: id, cookie: time })
        } else {
            Read::Stat(pb::Stat { inode: id, at: time })
        }),
        (ids(), times(), numbers(), any::<bool>()).prop_map(|(file, offset, limit, in_writing)| {
            Read::GetSpans(pb::GetSpans { file, offset, limit, in_writing, knows_pieces: false })
        }),
        (ids(), any::<bool>(), names(), prop::array::uniform4(times()), numbers(), names()).prop_map(
            |(directory, dead, after_name, [after_died_at, at, since, until], limit, prefix)| {
                let want_attributes = true;
                let changes = pb::ChangesWanted { since, died_until: until, cursor: prefix.clone() };
                let changes = (limit % 3 == 1).then_some(changes);
                let only = pb::NamesWanted { names: vec![prefix.clone(), after_name.clone()] };
                let only = (limit % 3 == 2).then_some(only);
                Read::List(pb::List {
                    token: 0,
                    directory,
                    dead,
                    after_name,
                    after_died_at,
                    limit,
                    at,
                    since,
                    until,
                    want_attributes,
                    prefix,
                    goes_on: limit % 2 == 0,
                    ahead: None,
                    changes,
                    only,
                    with_markers: since % 2 == 0,
                    newest_first: at % 2 == 0,
                })
            }
        ),
        (ids(), times(), numbers(), loans(), 0u8..5).prop_map(
            |(file, offset, limit, loans, kind)| match kind {
                0 => Read::GetPieces(pb::GetPieces { file, offset, limit }),
                1 => Read::ListLoans(pb::ListLoans { lender: file, after_borrower: offset, limit }),
                2 => Read::ListMarked(pb::ListMarked { after_file: file, limit }),
                3 => Read::GetSharing(pb::GetSharing { files: vec![file, offset] }),
                _ => Read::GetLoanStates(pb::GetLoanStates { loans }),
            }
        ),
        (ids(), numbers()).prop_map(|(after_file, limit)| Read::ListEden(pb::ListEden { after_file, limit })),
        (ids(), numbers()).prop_map(|(after_file, limit)| Read::ListFiles(pb::ListFiles {
            after_file,
            limit,
            uncopied_since: (limit % 2 == 1).then_some(after_file)
        })),
        (ids(), numbers()).prop_map(|(after_file, limit)| Read::ListGarbage(pb::ListGarbage {
            after_file,
            limit,
            with_loans: limit % 2 == 0,
            horizon: (limit % 3 == 0)
                .then_some(pb::GarbageHorizon { disks: after_file, buckets: limit.into() }),
        })),
        (times(), ids(), numbers()).prop_map(|(block_service, after_file, limit)| {
            Read::ListServiceFiles(pb::ListServiceFiles {
                block_service,
                after_file,
                limit,
                with_reserved: false,
            })
        }),
        (prop::collection::vec(numbers(), 0..4), times(), numbers()).prop_map(
            |(in_domains, after_file, limit)| {
                let shape = Some(pb::Shape {
                    storage_class: 3,
                    data: 4,
                    parity: limit,
                    in_domains,
                    on_disks: vec![],
                    fit: 0,
                    is_small: false,
                    on_drives: Vec::new(),
                });
                Read::ListUnderSpread(pb::ListUnderSpread { shape, after_file, limit })
            }
        ),
        prop::collection::vec(ids(), 0..5).prop_map(|inodes| Read::GetTotals(pb::GetTotals { inodes })),
        (ids(), times(), any::<bool>()).prop_map(|(directory, after_inode, directories_only)| {
            Read::ListChildren(pb::ListChildren { directory, after_inode, directories_only })
        }),
        prop::collection::vec(ids(), 0..5).prop_map(|inodes| Read::OpenMany(pb::OpenMany { inodes })),
        (names(), numbers()).prop_map(|(cursor, limit_rows)| Read::Check(pb::Check { cursor, limit_rows })),
        (ids(), prop::collection::vec(names(), 0..4), times()).prop_map(|(start, components, at)| {
            Read::Walk(pb::Walk {
                start,
                components,
                at,
                want_attributes: true,
                want_spans: true,
                ..pb::Walk::default()
            })
        }),
    ]
}

fn populated_shard(raised: bool) -> Shard {
    let mut shard = if raised { Shard::raised() } else { Shard::default() };
    let directory = shard.mkdir(100, ROOT, "d");
    shard.put(ROOT, "a", b"1");
    shard.put(directory, "a", b"2");
    shard.put(directory, "a", b"3");
    shard
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..Default::default() })]

    /// Steps that a real coordinator would never send may leave rows that `check` rejects, but a client's
    /// operations must not.
    #[test]
    #[ignore = "in the full suite"]
    fn clients_cannot_break_a_shard(
        raised in any::<bool>(),
        batches in prop::collection::vec(prop::collection::vec(client_ops(), 1..4), 1..12),
        queries in prop::collection::vec(reads(), 0..6),
    ) {
        let mut shard = populated_shard(raised);
        for batch in batches {
            let count = batch.len();
            let command = shard.prepare(batch, false).unwrap();
            prop_assert_eq!(shard.apply(&command).len(), count);
        }
        for query in queries {
            if let Read::Walk(walk) = &query {
                let _ = shard.walk(walk);
            }
            shard.read(query);
        }
        shard.verify();
    }

    #[test]
    #[ignore = "in the full suite"]
    fn invalid_steps_get_a_reply(
        raised in any::<bool>(),
        ops in prop::collection::vec(prop_oneof![steps(), client_ops(), janitor_ops()], 1..30),
        queries in prop::collection::vec(reads(), 0..6),
    ) {
        let mut shard = populated_shard(raised);
        for op in ops {
            let before = shard.rows();
            if shard.one(op.clone()).1.is_err() {
                // SH-11
                prop_assert_eq!(&before, &shard.rows(), "refused, but it changed something: {:?}", op);
            }
        }
        for query in queries {
            if let Read::Walk(walk) = &query {
                let _ = shard.walk(walk);
            }
            shard.read(query);
        }
    }

    /// Applies operations that no leader has prepared, with missing or made-up choices.
    #[test]
    fn commands_with_made_up_leader_decisions_get_a_reply(
        raised in any::<bool>(),
        ops in prop::collection::vec((prop_oneof![client_ops(), janitor_ops()], times(), prop::collection::vec(0u64..9, 0..7)), 1..10),
    ) {
        let mut shard = populated_shard(raised);
        let ops = ops.into_iter().map(|(op, cookie, block_services)| pb::ChosenOp {
            op: Some(pb::WriteOp { op: Some(op) }),
            cookie,
            proven_blocks: block_services.clone(),
            under_spread: false,
            block_services,
            refused: None, ..Default::default() });
        let command = pb::ShardCommand { ops: ops.collect(), by: String::new(), reach: None, date: 0 };
        // There is no key for a made-up block service.
        let signed = eggs_shard_core::sign(&mut shard.apply_unsigned(&command.encode_to_vec()), &shard.cluster);
        prop_assert!(signed.err().is_none_or(|error| error.code == ShardError::Busy.code()));
        shard.verify();
    }

    #[test]
    fn random_bytes_get_a_reply(raised in any::<bool>(), noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut shard = populated_shard(raised);
        shard.apply_bytes(&noise);
        shard.verify();
    }
}

#[test]
fn maximum_timestamp_does_not_overflow() {
    let shard = populated_shard(true);
    let machine = eggs_shard_core::ShardMachine { shard: shard.shard };
    let op = pb::ChosenOp {
        op: Some(pb::WriteOp { op: Some(put_small(ROOT, "a", b"", pb::Replace::File)) }),
        ..Default::default()
    };
    let command = pb::ShardCommand { ops: vec![op; 3], by: String::new(), reach: None, date: 0 };
    let mut tx = Tx::new(&shard.table, shard.hash);
    eggs_machine::Machine::apply(&machine, &mut tx, Time::MAX, &command.encode_to_vec()).unwrap();
}

#[test]
fn oversized_batch_is_refused() {
    let mut shard = populated_shard(true);
    let command = pb::ShardCommand {
        ops: vec![pb::ChosenOp::default(); limits::BATCH_OPS_MAX + 1],
        by: String::new(),
        reach: None,
        date: 0,
    };
    assert_eq!(shard.apply(&command).len(), 1);
    assert_eq!(
        shard
            .apply(&pb::ShardCommand {
                ops: vec![pb::ChosenOp::default(); 3],
                by: String::new(),
                reach: None,
                date: 0
            })
            .len(),
        3
    );
    shard.verify();
}
