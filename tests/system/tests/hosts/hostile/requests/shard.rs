//! Requests to the shards.

use eggs_proto::pb::write_op::Op as WriteOp;
use eggs_proto::pb::{self, new_span, shard_request};
use rand::RngExt as _;

use super::Requests;

impl Requests {
    fn other_name(&mut self) -> Option<pb::OtherName> {
        self.some(|this| pb::OtherName { directory: this.inode(), name: this.name(), died_at: this.u64() })
    }

    fn policies(&mut self) -> Option<pb::Policies> {
        self.some(|this| pb::Policies {
            snapshot: this.some(|this| pb::SnapshotPolicy {
                keep_ns: this.some(Self::u64),
                keep_versions: this.some(Self::u32),
            }),
            span: this.some(|this| pb::SpanPolicy {
                rules: this.many(|this| pb::SpanRule {
                    max_size: this.u32(),
                    data: this.u32(),
                    parity: this.u32(),
                }),
            }),
            block: this.some(|this| pb::BlockPolicy {
                rules: this.many(|this| pb::BlockRule { max_size: this.u32(), storage_class: this.u32() }),
            }),
            stripe: this.some(|this| pb::StripePolicy { cell_size: this.u32() }),
            retention: this.some(|this| pb::Retention {
                kept: this.kept(),
                before: this.many(|this| pb::FormerKept { kept: this.kept(), until: this.u64() }),
                share: None,
                tiers: this.tiers(),
                quotas: Vec::new(),
                versioning: None,
                defaults: None,
                durable: 0,
            }),
        })
    }

    fn kept(&mut self) -> Option<pb::Kept> {
        self.some(|this| pb::Kept {
            keep_ns: this.some(Self::u64),
            versions: this.some(Self::u32),
            daily: this.some(Self::u32),
            weekly: this.some(Self::u32),
            locked: None,
            noncurrent_ns: this.some(Self::u64),
            expire_ns: None,
            object_lock_ns: None,
        })
    }

    fn tiers(&mut self) -> Option<pb::Tiers> {
        self.some(|this| pb::Tiers {
            cloud_ns: this.some(Self::u64),
            local_ns: this.some(Self::u64),
            spill: this.some(|this| this.rng.random()),
        })
    }

    fn span(&mut self) -> Option<pb::NewSpan> {
        self.some(|this| pb::NewSpan {
            offset: this.u64(),
            size: this.u32(),
            crc: this.u32(),
            body: this.some(|this| match this.rng.random_range(0..3) {
                0 => new_span::Body::Zeros(pb::Done {}),
                1 => new_span::Body::Inline(this.bytes()),
                _ => new_span::Body::Blocks(pb::NewBlocks {
                    busy: vec![0, u64::MAX],
                    storage_class: this.rng.random_range(0..5),
                    data: this.rng.random_range(0..6),
                    parity: this.rng.random_range(0..6),
                    stripes: this.u32(),
                    cell_size: this.u32(),
                    blocks: this
                        .many(|this| pb::NewBlock { crc: this.u32(), cell_crcs: this.many(Self::u32) }),
                    avoid: this.many(Self::u64),
                    spills: this.rng.random(),
                    fitting: this.fitting(),
                }),
            }),
        })
    }

    fn fitting(&mut self) -> Option<pb::Fitting> {
        self.some(|this| pb::Fitting {
            fit: this.rng.random_range(-1..4),
            parity_min: this.u32(),
            data_min: this.u32(),
        })
    }

    fn certify(&mut self) -> Option<pb::CertifySpan> {
        self.some(|this| pb::CertifySpan { offset: this.u64(), proofs: this.many(Self::bytes) })
    }

    fn file_lock(&mut self) -> Option<pb::FileLock> {
        let (exclusive, any_byte) = self.rng.random();
        let range =
            self.some(|this| pb::LockRange { first: this.u64(), last: this.u64(), exclusive, any_byte });
        self.some(|this| pb::FileLock { identity: this.inode(), kind: this.rng.random_range(-1..3), range })
    }

    fn lease_op(&mut self) -> WriteOp {
        let lease = self.u64();
        let lifetime_ms = self.u32();
        let action = self.rng.random_range(-1..6);
        let directory = self.inode();
        let name = self.name();
        let expected = self.some(Self::u64);
        match self.rng.random_range(0..10) {
            0 => WriteOp::TakeLease(pb::TakeLease {
                lifetime_ms,
                holder: "é".repeat(name.len()),
                lingers: true,
                ..Default::default()
            }),
            1 => WriteOp::RenewLease(pb::RenewLease { lease }),
            2 => WriteOp::EndLease(pb::EndLease { lease }),
            3 => WriteOp::ExpireLease(pb::ExpireLease { lease, renewals: self.u64() }),
            4 => {
                WriteOp::SetLock(pb::SetLock { lease, sequence: self.u64(), action, lock: self.file_lock() })
            }
            5 => WriteOp::PutKey(pb::PutKey { directory, name, value: self.bytes(), expected, lifetime_ms }),
            6 => WriteOp::TakeReaderLease(pb::TakeReaderLease {
                token: self.u64(),
                holder: "é".repeat(name.len()),
            }),
            7 => WriteOp::EndReaderLease(pb::EndReaderLease { reader: self.some(Self::reader) }),
            8 => WriteOp::ExpireReaderLease(pb::ExpireReaderLease { lease }),
            _ => WriteOp::RemoveKey(pb::RemoveKey { directory, name, expected }),
        }
    }

    fn version_entry(&mut self) -> pb::VersionEntry {
        pb::VersionEntry { name: self.name(), died_at: self.u64(), target: self.inode() }
    }

    fn version_op(&mut self) -> WriteOp {
        let directory = self.inode();
        let entry = self.some(Self::version_entry);
        match self.rng.random_range(0..3) {
            0 => WriteOp::AddMarker(pb::AddMarker {
                directory,
                name: self.name(),
                attributes: self.attributes(),
            }),
            1 => WriteOp::DropVersion(pb::DropVersion {
                directory,
                dropped: entry,
                newest: self.some(Self::version_entry),
                seen_until: self.u64(),
                second_seen_until: self.u64(),
                revive_as: self.name(),
                part: None,
            }),
            _ => WriteOp::LockVersion(pb::LockVersion {
                directory,
                entry,
                until: self.u64(),
                legal_hold: self.some(|this| this.rng.random()),
            }),
        }
    }

    fn reader(&mut self) -> pb::Reader {
        pb::Reader { lease: self.u64(), token: self.u64() }
    }

    fn share(&mut self) -> pb::Share {
        pb::Share { reader: self.some(Self::reader), directories: self.many(Self::inode), token: self.u64() }
    }

    fn lease_read(&mut self) -> shard_request::Op {
        use shard_request::Op;
        let lease = self.u64();
        let directory = self.inode();
        let name = self.name();
        match self.rng.random_range(0..4) {
            3 => Op::AwaitRecall(pb::AwaitRecall {
                reader: self.some(Self::reader),
                session: self.u64(),
                acknowledged: self.u64(),
                wait_ms: 1,
                unwanted: self.many(Self::inode),
            }),
            0 => Op::TestLock(pb::TestLock { lease, lock: self.file_lock() }),
            1 => Op::ListKeys(pb::ListKeys { directory, name, after_name: self.name() }),
            _ => Op::AwaitChange(pb::AwaitChange { lease, directory, name, seen: self.u64(), wait_ms: 1 }),
        }
    }

    fn write_op(&mut self) -> pb::WriteOp {
        let replace = self.rng.random_range(-1..3);
        let directory = self.inode();
        let file = self.inode();
        let cookie = self.u64();
        let name = self.name();
        let transaction = self.u64();
        let owner = self.inode();
        let op = match self.rng.random_range(0..54) {
            _ if self.rng.random_bool(0.1) => self.lease_op(),
            _ if self.rng.random_bool(0.05) => self.version_op(),
            0 if self.rng.random_bool(0.3) => {
                let storage_class = self.rng.random_range(0..5);
                let data = self.rng.random_range(0..6);
                let reserve = Some(pb::ReservedLayout {
                    storage_class,
                    data,
                    parity: self.u32(),
                    fitting: self.fitting(),
                    is_small: false,
                });
                WriteOp::StartEden(pb::StartEden { directory, reserve, ..Default::default() })
            }
            0 => WriteOp::StartEden(pb::StartEden {
                directory,
                attributes: self.attributes(),
                note: "hostile".repeat(self.rng.random_range(0..300)),
                span: self.span(),
                more: self.more(),
                lenders: Vec::new(),
                may_move: self.rng.random(),
                reserve: None,
            }),
            1 => WriteOp::ExtendEden(pb::ExtendEden {
                file,
                cookie,
                certify: self.certify(),
                span: self.span(),
                ..Default::default()
            }),
            2 => WriteOp::ReplaceBlocks(pb::ReplaceBlocks {
                file,
                cookie,
                indexes: self.many(Self::u32),
                avoid: self.many(Self::u64),
                may_narrow: false,
            }),
            3 => WriteOp::LinkEden(pb::LinkEden {
                file,
                cookie,
                certify: self.certify(),
                directory,
                name,
                replace,
                size: self.u64(),
                crc: self.u32(),
                expected: self.u64(),
                contents: self.rng.random_bool(0.3).then(|| pb::ReservedContents {
                    attributes: self.attributes(),
                    more: self.more(),
                    span: self.span(),
                }),
                ..Default::default()
            }),
            4 => WriteOp::AbandonEden(pb::AbandonEden { file, cookie }),
            5 => WriteOp::PutSmall(pb::PutSmall {
                directory,
                name,
                bytes: self.bytes(),
                symlink: self.rng.random(),
                attributes: self.attributes(),
                replace,
                expected: self.u64(),
                more: self.more(),
                special_file: if self.rng.random_bool(0.9) { 0 } else { self.rng.random_range(0..16) },
                device: self.u32(),
                placeholder: self.rng.random_bool(0.1),
                ..Default::default()
            }),
            6 => WriteOp::Rename(pb::Rename { directory, old_name: name, new_name: self.name(), replace }),
            7 => WriteOp::Unlink(pb::Unlink { directory, name, expected: self.u64(), ..Default::default() }),
            8 => WriteOp::SetAttributes(pb::SetAttributes {
                inode: file,
                mode: self.some(Self::u32),
                uid: self.some(Self::u32),
                gid: self.some(Self::u32),
                mtime: self.some(Self::u64),
                atime: self.some(Self::u64),
                set_xattrs: self.xattrs(),
                remove_xattrs: self.many(Self::name),
                with_xattrs: self.many(Self::name),
                without_xattrs: self.many(Self::name),
            }),
            9 => WriteOp::SetPolicy(pb::SetPolicy {
                directory: file,
                kind: self.rng.random_range(-1..6),
                value: self.policies(),
            }),
            10 => WriteOp::ExpireEden(pb::ExpireEden { limit: self.u32() }),
            11 => WriteOp::CreateDirectory(pb::CreateDirectory {
                transaction,
                owner,
                attributes: self.attributes(),
                more: self.more(),
                areas: Vec::new(),
            }),
            12 => WriteOp::DiscardDirectory(pb::DiscardDirectory { transaction, directory }),
            13 => WriteOp::LockDirectory(pb::LockDirectory {
                transaction,
                directory,
                owner,
                removed: self.u64().is_multiple_of(2),
            }),
            14 => WriteOp::UnlockDirectory(pb::UnlockDirectory { transaction, directory }),
            15 => WriteOp::LockEdge(pb::LockEdge {
                transaction,
                directory,
                name,
                target: file,
                areas: Vec::new(),
            }),
            16 => WriteOp::UnlockEdge(pb::UnlockEdge { transaction, directory, name }),
            17 => {
                let target = file;
                let came_from = self.other_name();
                WriteOp::LinkEdge(pb::LinkEdge {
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
            18 => WriteOp::UnlinkEdge(pb::UnlinkEdge {
                transaction,
                directory,
                name,
                target: file,
                owned: true,
                died_at: self.u64(),
                went_to: self.other_name(),
                by: String::new(),
            }),
            19 => WriteOp::SetOwner(pb::SetOwner { transaction, directory, owner }),
            20 => WriteOp::ForgetTransactions(pb::ForgetTransactions {
                transactions: self.many(Self::u64),
                floor: self.u64(),
            }),
            21 => WriteOp::RemoveDirectory(pb::RemoveDirectory { transaction, directory }),
            22 => WriteOp::Exchange(pb::Exchange {
                directory,
                name,
                other_name: self.name(),
                target: self.u64(),
                other_target: self.u64(),
            }),
            23 => WriteOp::CreateDirectories(pb::CreateDirectories {
                transaction,
                owner,
                names: self.many(Self::name),
                on_the_way: self.attributes(),
                attributes: self.attributes(),
                areas: Vec::new(),
            }),
            24 => WriteOp::DiscardDirectories(pb::DiscardDirectories {
                transaction,
                directory,
                names: self.many(Self::name),
            }),
            25 => WriteOp::ExchangeEdge(pb::ExchangeEdge {
                transaction,
                directory,
                name,
                target: file,
                new_target: owner,
                other: self.other_name(),
                by: String::new(),
                areas: Vec::new(),
            }),
            26 => WriteOp::SettleEdge(pb::SettleEdge {
                transaction,
                directory,
                name,
                target: file,
                new_target: owner,
                exchanged_at: self.u64(),
                other: self.other_name(),
                by: String::new(),
            }),
            27 => WriteOp::SetOwners(pb::SetOwners {
                transaction,
                owners: self.many(|this| pb::DirectoryOwner { directory: this.inode(), owner: this.inode() }),
            }),
            28 => {
                let died_at = self.u64();
                let target = file;
                let new_name = self.name();
                WriteOp::Undelete(pb::Undelete { directory, name, died_at, target, new_name })
            }
            29 => {
                let died_at = self.u64();
                let target = file;
                let owned = self.u32().is_multiple_of(2);
                let removal = self.removal();
                WriteOp::Purge(pb::Purge { directory, name, died_at, target, owned, removal })
            }
            30 => WriteOp::ReviveDirectory(pb::ReviveDirectory { transaction, directory, owner }),
            31 => {
                let died_at = self.u64();
                let target = file;
                WriteOp::LockDeadEdge(pb::LockDeadEdge {
                    transaction,
                    directory,
                    name,
                    died_at,
                    target,
                    areas: Vec::new(),
                })
            }
            32 => {
                let died_at = self.u64();
                let target = file;
                let removal = self.removal();
                let step = pb::PurgeDeadEdge { transaction, directory, name, died_at, target, removal };
                WriteOp::PurgeDeadEdge(step)
            }
            33 => WriteOp::PurgeFile(pb::PurgeFile { transaction, file }),
            34 => WriteOp::PurgeDirectory(pb::PurgeDirectory { transaction, directory }),
            35 => WriteOp::TakeNumbers(pb::TakeNumbers {}),
            36 => WriteOp::SetLevel(pb::SetLevel { level: self.u32(), root_keep_ns: self.u64() }),
            37 => WriteOp::SetRetention(pb::SetRetention {
                directory,
                set: self.kept(),
                unset: self.many(Self::u32),
                now: self.u64().is_multiple_of(2),
                versioning: i32::try_from(self.u64() % 5).unwrap(),
                versioning_changes: Vec::new(),
                durable: None,
            }),
            38 => WriteOp::HoldFiles(pb::HoldFiles { files: self.many(Self::inode), ..Default::default() }),
            39 => WriteOp::Collect(pb::Collect {
                directory,
                removal: self.removal(),
                deaths: self.many(|this| pb::CollectedDeath {
                    name: this.name(),
                    died_at: this.u64(),
                    target: this.inode(),
                }),
            }),
            40 => WriteOp::Visited(pb::Visited {
                directory,
                next: self.u64(),
                over: self.many(|this| pb::FormerParent { directory: this.inode(), until: this.u64() }),
                pinned_bytes: None,
            }),
            41 => WriteOp::LocalMkdir(pb::LocalMkdir {
                parent: directory,
                names: self.many(Self::name),
                on_the_way: self.attributes(),
                attributes: self.attributes(),
                more: self.more(),
            }),
            42 => WriteOp::LocalRmdir(pb::LocalRmdir { parent: directory, name, target: owner }),
            43 => WriteOp::LocalMove(pb::LocalMove {
                old_directory: directory,
                old_name: name,
                target: file,
                new_directory: owner,
                new_name: self.name(),
                replace,
            }),
            44 => WriteOp::LocalExchange(pb::LocalExchange {
                directory,
                name,
                target: file,
                other_directory: owner,
                other_name: self.name(),
                other_target: self.inode(),
            }),
            45 => WriteOp::SetTiers(pb::SetTiers { directory, set: self.tiers(), unset: self.tiers() }),
            46 => WriteOp::SwapSpan(pb::SwapSpan {
                file,
                offset: self.u64(),
                change: self.some(|this| match this.rng.random_range(0..6) {
                    0 => pb::swap_span::Change::Add(pb::AddCopy {
                        eden: owner,
                        cookie,
                        certify: this.certify(),
                    }),
                    1 => pb::swap_span::Change::DropDisks(this.u64()),
                    2 => pb::swap_span::Change::ToDisks(pb::AddCopy {
                        eden: owner,
                        cookie,
                        certify: this.certify(),
                    }),
                    3 => pb::swap_span::Change::Refit(pb::Refit {
                        blocks: this.some(|this| pb::AddCopy {
                            eden: owner,
                            cookie,
                            certify: this.certify(),
                        }),
                        first_block: this.u64(),
                    }),
                    4 => pb::swap_span::Change::SetFit(this.rng.random_range(-1..4)),
                    _ => pb::swap_span::Change::DropCopy(this.u64()),
                }),
            }),
            47 => WriteOp::SetQuota(pb::SetQuota {
                quota: self.some(|this| pb::Quota {
                    directory,
                    bytes: this.some(Self::u64),
                    files: this.some(Self::u64),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            48 => WriteOp::CountIn(pb::CountIn { inode: file, directory, since: self.u64() }),
            49 => WriteOp::CountEntries(pb::CountEntries { directory }),
            50 => WriteOp::Told(pb::Told { inode: directory, version: self.u64() }),
            51 => WriteOp::TellTotals(pb::TellTotals {
                report: self.some(|this| pb::TotalsReport {
                    inode: file,
                    counted_in: directory,
                    version: this.u64(),
                    ..Default::default()
                }),
            }),
            52 => WriteOp::MarkArea(pb::MarkArea {
                inode: file,
                area: self.u64(),
                clears: self.rng.random(),
                cursor: self.bytes(),
                ..Default::default()
            }),
            _ => return pb::WriteOp::default(),
        };
        pb::WriteOp { op: Some(op) }
    }

    fn walk(&mut self) -> pb::Walk {
        pb::Walk {
            token: 0,
            start: self.inode(),
            components: self.many(Self::name),
            at: self.u64(),
            want_attributes: true,
            want_spans: true,
            knows_links: true,
            moved: self.many(Self::u64),
            not_moved: self.many(Self::u64),
            exchanged: self.many(|this| pb::Exchanged {
                transaction: this.u64(),
                target: this.inode(),
                exchanged_at: this.u64(),
            }),
            second: None,
        }
    }

    pub fn shard(&mut self) -> pb::ShardRequest {
        use shard_request::Op;
        let header = self.header();
        let shard = match self.rng.random_range(0..10) {
            0 => 256,
            1 => self.u32(),
            2..5 => self.rng.random_range(0..256),
            _ => 1,
        };
        let op = match self.rng.random_range(0..21) {
            0 => {
                let second = self.some(|this| Box::new(this.walk()));
                Op::Walk(pb::Walk { second, ..self.walk() })
            }
            1 => Op::Stat(pb::Stat { inode: self.inode(), at: self.u64() }),
            2 => Op::GetSpans(pb::GetSpans {
                file: self.inode(),
                offset: self.u64(),
                limit: self.u32(),
                in_writing: self.rng.random(),
                knows_pieces: false,
            }),
            3 => Op::List(pb::List {
                token: 0,
                directory: self.inode(),
                dead: self.rng.random(),
                after_name: self.name(),
                after_died_at: self.u64(),
                limit: self.u32(),
                at: self.u64(),
                since: self.u64(),
                until: self.u64(),
                want_attributes: true,
                prefix: self.name(),
                goes_on: self.rng.random(),
                with_markers: self.rng.random(),
                newest_first: self.rng.random(),
                ahead: None,
                changes: self.rng.random_bool(0.25).then(|| pb::ChangesWanted {
                    since: self.u64(),
                    died_until: self.u64(),
                    cursor: self.bytes(),
                }),
                only: self
                    .rng
                    .random_bool(0.25)
                    .then(|| pb::NamesWanted { names: vec![self.name(), self.name()] }),
            }),
            4 => Op::ListEden(pb::ListEden { after_file: self.u64(), limit: self.u32() }),
            5 => Op::Check(pb::Check { cursor: self.bytes(), limit_rows: self.u32() }),
            6 => Op::Status(pb::ShardStatus {}),
            7 => Op::StatEden(pb::StatEden { file: self.inode(), cookie: self.u64() }),
            8 => Op::GetPlaces(pb::GetPlaces { directories: self.many(Self::inode) }),
            9 => Op::ListPolicies(pb::ListPolicies {
                after_directory: self.u64(),
                with_dead: self.rng.random(),
            }),
            10 => Op::ListDue(pb::ListDue {
                until: self.u64(),
                limit: self.u32(),
                after_directory: self.u64(),
                after_visit: self.u64(),
                share_index: self.u32(),
                share_count: self.u32(),
            }),
            _ if self.rng.random_bool(0.2) => self.lease_read(),
            18 => Op::GetTotals(pb::GetTotals { inodes: self.many(Self::u64) }),
            19 => Op::ListChildren(pb::ListChildren {
                directory: self.u64(),
                after_inode: self.u64(),
                directories_only: false,
            }),
            20 => Op::ListUntold(pb::ListUntold {
                shards: self.many(Self::u32),
                at: self.u64(),
                ..Default::default()
            }),
            _ => Op::Write(pb::Write { ops: self.many(Self::write_op), ..Default::default() }),
        };
        pb::ShardRequest {
            header,
            shard,
            op: self.rng.random_bool(0.98).then_some(op),
            share: self.some(Self::share),
        }
    }
}
