//! Requests to the registry.

use eggs_proto::pb::{self, registry_request};
use rand::RngExt as _;

use super::Requests;

impl Requests {
    /// Returns a random user name. Also used for snapshot names.
    fn user(&mut self) -> String {
        match self.rng.random_range(0..4) {
            0 => String::from_utf8_lossy(&self.name()).into_owned(),
            _ => format!("hostile-{}", self.rng.random_range(0..5)),
        }
    }

    fn hash(&mut self) -> bytes::Bytes {
        if self.rng.random() { vec![self.rng.random_range(0..5_u8); 32].into() } else { self.bytes() }
    }

    fn key_id(&mut self) -> String {
        match self.rng.random_range(0..4) {
            0 => self.user(),
            digit => format!("EG{}", (digit + 1).to_string().repeat(18)),
        }
    }

    fn pin(&mut self) -> pb::Pin {
        pb::Pin {
            name: self.user(),
            directory: self.inode(),
            instant: self.u64(),
            until: self.u64(),
            ..pb::Pin::default()
        }
    }

    fn about_users(&mut self) -> registry_request::Op {
        use registry_request::Op;
        match self.rng.random_range(0..5) {
            0 => Op::SetUser(pb::SetUser {
                name: self.user(),
                owner: self.some(|this| pb::Owner { uid: this.u32(), gid: this.u32() }),
                expires_at: self.some(Self::u64),
                clears_owner: self.rng.random(),
            }),
            1 => Op::PassOf(pb::PassOf { name: self.user(), id: self.u64() }),
            2 => Op::ChangeUserGroup(pb::ChangeUserGroup {
                name: self.user(),
                add: self.many(Self::user),
                remove: self.many(Self::user),
                deletes: self.rng.random(),
            }),
            3 => Op::ListGrants(pb::ListGrants { user: format!("group:{}", self.user()), own: false }),
            _ => Op::ListUserGroups(pb::ListUserGroups {}),
        }
    }

    pub fn registry(&mut self) -> pb::RegistryRequest {
        use registry_request::Op;
        let header = self.header();
        let address = "hostile:1".to_owned();
        let op = match self.rng.random_range(0..52) {
            0 => Op::Hello(pb::Hello {}),
            1 => Op::Map(pb::ClusterMap {
                with_keys: self.rng.random(),
                known_version: self.rng.random(),
                ..Default::default()
            }),
            2 => Op::ReportBlocks(pb::ReportBlocks {
                blocks: self.many(|this| pb::BadBlock {
                    block_service: this.u64(),
                    block: this.u64(),
                    file: this.u64(),
                    kind: this.rng.random_range(-1..4),
                }),
            }),
            3 => Op::SetFlags(pb::SetFlags {
                block_services: self.many(Self::u64),
                set: self.u32(),
                clear: self.u32(),
                ..Default::default()
            }),
            4 => Op::RegisterStore(pb::RegisterStore {
                id: self.u64(),
                kind: self.rng.random_range(-1..5),
                host: "h".repeat(self.rng.random_range(0..200)),
                address,
                clock_offset: self.rng.random(),
                problem: "p".repeat(self.rng.random_range(0..200)),
                led: self.many(|this| pb::LedGroup {
                    group: this.u32(),
                    term: this.u64(),
                    applied_index: this.u64(),
                    log_bytes: this.u64(),
                    voters: this.many(Self::u64),
                    learners: this.many(Self::u64),
                    conf_index: this.u64(),
                    progress: Vec::new(),
                    weight: this.u64(),
                    ..Default::default()
                }),
                transactions: self.u32(),
                clock_lead: self.rng.random(),
                level: self.u32(),
                closed_below: self.u32(),
                birthmark: self.rng.random(),
                full: self.rng.random(),
                boot: self.u64(),
                slow_transactions: self.many(|this| pb::TransactionInfo {
                    transaction: this.u64(),
                    kind: "k".repeat(this.rng.random_range(0..1000)),
                    started_at: this.u64(),
                    step: "s".repeat(this.rng.random_range(0..1000)),
                    finished: this.rng.random(),
                }),
                ..Default::default()
            }),
            5 => Op::SetReplicas(pb::SetReplicas {
                group: self.u32(),
                wanted: self.many(Self::u64),
                preferred: self.u64(),
                force: self.rng.random(),
            }),
            6 => Op::DrainHost(pb::DrainHost {
                host: "h".repeat(self.rng.random_range(0..200)),
                undo: self.rng.random(),
            }),
            7 => Op::RegisterMount(pb::RegisterMount {
                mount: self.some(|this| pb::Mount {
                    started_at: this.u64(),
                    host: "h".repeat(this.rng.random_range(0..100)),
                    mountpoint: "m".repeat(this.rng.random_range(0..1000)),
                    last_error: "e\n".repeat(this.rng.random_range(0..3)),
                    waiting: this.u64(),
                    errors: this.u64(),
                    ..pb::Mount::default()
                }),
                has_ended: self.rng.random(),
            }),
            8 => Op::ListMounts(pb::ListMounts {}),
            9 => Op::GetPass(pb::GetPass { name: self.user(), secret: self.hash() }),
            10 => Op::AddUser(pb::AddUser {
                name: self.user(),
                role: self.rng.random_range(-1..5),
                secret_hash: self.hash(),
                ..Default::default()
            }),
            11 => Op::RemoveUser(pb::RemoveUser { name: self.user() }),
            12 => Op::ListUsers(pb::ListUsers {}),
            13 => Op::Invite(pb::Invite { number_hash: self.hash() }),
            14 => Op::Join(pb::Join { number: self.hash() }),
            15 => Op::PutPin(pb::PutPin { pin: self.some(Self::pin), is_of_now: false }),
            16 => Op::DeletePin(pb::DeletePin {
                directory: self.inode(),
                name: self.user(),
                ..Default::default()
            }),
            17 => Op::ListPins(pb::ListPins::default()),
            18 => Op::ListExports(pb::ListExports {}),
            19 => Op::ChangeExport(pb::ChangeExport {
                change: self.some(|this| {
                    let export = pb::Export {
                        id: this.u64(),
                        directory: this.inode(),
                        bucket: this.user(),
                        ..Default::default()
                    };
                    match this.rng.random_range(0..3) {
                        0 => pb::change_export::Change::Add(export),
                        1 => pb::change_export::Change::Report(export),
                        _ => pb::change_export::Change::Remove(export.id),
                    }
                }),
            }),
            20 => Op::ListCaches(pb::ListCaches {
                register: self.some(|this| pb::PeerCache {
                    host: this.user(),
                    address: this.user(),
                    capacity_bytes: this.u64(),
                    used_bytes: this.u64(),
                }),
                has_ended: self.rng.random(),
                all: self.rng.random(),
                user: self.user(),
            }),
            21 => Op::SetRole(pb::SetRole { name: self.user(), role: self.rng.random_range(-1..5) }),
            22 => Op::Whoami(pb::Whoami {}),
            23 => Op::ListActivity(pb::ListActivity { last_hour: self.rng.random() }),
            24 => Op::ReportActivity(pb::ReportActivity {
                client: self.u64(),
                activity: self.some(|this| pb::Activity {
                    name: this.user(),
                    user: this.user(),
                    period_us: this.u64(),
                    bytes_read: this.u64(),
                    ..Default::default()
                }),
            }),
            25 => Op::ReadSamples(pb::ReadSamples { month: self.rng.random() }),
            26 => Op::ListEvents(pb::ListEvents { before: self.u64(), limit: self.u32() }),
            27 => Op::ListProblems(pb::ListProblems {}),
            28 => Op::ListAudit(pb::ListAudit { before: self.u64(), limit: self.u32() }),
            29 => Op::NoteChange(pb::NoteChange {
                operation: self.user(),
                object: self.user(),
                user: self.user(),
                directory: self.inode(),
                name: self.bytes(),
                purged: self.u64(),
                ..Default::default()
            }),
            30 => Op::SetGrant(pb::SetGrant {
                user: self.user(),
                directory: self.inode(),
                path: self.bytes(),
                role: self.rng.random_range(-1..7),
                is_unlisted: false,
            }),
            31 => Op::ListGrants(pb::ListGrants { user: self.user(), own: self.rng.random() }),
            32 => Op::ListAreas(pb::ListAreas {}),
            33 => Op::FinishArea(pb::FinishArea {
                number: self.u64(),
                done: self.rng.random_range(-1..5),
                ..Default::default()
            }),
            34 => Op::AddAccessKey(pb::AddAccessKey {
                key: self.some(|this| pb::AccessKey {
                    id: this.key_id(),
                    user: this.user(),
                    root: this.inode(),
                    root_path: this.bytes(),
                    ..Default::default()
                }),
            }),
            35 => Op::RemoveAccessKey(pb::RemoveAccessKey { id: self.key_id() }),
            36 => Op::ListAccessKeys(pb::ListAccessKeys { user: self.user() }),
            37 => Op::GetAccessKey(pb::GetAccessKey {
                id: self.key_id(),
                login: self.some(|this| pb::GetPass { name: this.user(), secret: this.hash() }),
            }),
            38 => Op::FindSettings(pb::FindSettings { directories: self.many(Self::inode) }),
            39 => Op::ListHandovers(pb::ListHandovers { id: self.u64(), user: self.user() }),
            40 => {
                let [old, new] = [(); 2].map(|()| {
                    Some(pb::NamedDirectory { parent: self.inode(), name: self.name(), inode: self.inode() })
                });
                let handover =
                    pb::Handover { old, new, state: self.rng.random_range(-1..4), ..Default::default() };
                Op::ChangeHandover(pb::ChangeHandover {
                    change: Some(pb::change_handover::Change::Add(handover)),
                })
            }
            41 => Op::ReadRegistry(pb::ReadRegistry { known_digest: self.hash(), after: self.bytes() }),
            42 => Op::RenewUser(pb::RenewUser {
                name: self.user(),
                secret_hash: self.hash(),
                ..Default::default()
            }),
            43 => Op::RaiseReplicas(pb::RaiseReplicas { replicas: self.u32() }),
            44 => {
                let bucket =
                    pb::BackupBucket { block_service: self.u64(), keep_ns: self.u64(), added_at: self.u64() };
                Op::ChangeBackups(pb::ChangeBackups {
                    change: Some(pb::change_backups::Change::AddBucket(bucket)),
                })
            }
            45 => Op::AddShareLink(pb::ShareLink {
                token_hash: self.hash(),
                user: self.user(),
                directory: self.inode(),
                name: self.name(),
                at: self.u64(),
                expires_at: self.u64(),
                path: self.bytes(),
                ..Default::default()
            }),
            46 => Op::RemoveShareLink(pb::RemoveShareLink { id: self.u64(), user: self.user() }),
            47 => Op::ListShareLinks(pb::ListShareLinks { user: self.user() }),
            48 => Op::OpenShareLink(pb::OpenShareLink { token_hash: self.hash() }),
            50 => self.about_users(),
            51 => Op::TakeCredit(pb::TakeCredit {
                since: self.u64(),
                directories: self.many(Self::inode),
                measures: self.many(|this| pb::Measure { inode: this.inode(), name: this.name() }),
                wanted: self.many(|this| pb::WantedCredit {
                    quota: Some(pb::Quota {
                        directory: this.inode(),
                        bytes: Some(this.u64()),
                        ..Default::default()
                    }),
                    amount: Some(pb::Amount { bytes: this.u64(), entries: this.u64() }),
                    lease: this.u64(),
                    ..Default::default()
                }),
                ended_lease: self.u64(),
                ..Default::default()
            }),
            _ => Op::RegisterBlockServices(pb::RegisterBlockServices {
                address,
                failure_domain: "h".repeat(self.rng.random_range(0..200)),
                block_services: self.many(|this| pb::BlockServiceReport {
                    id: this.u64(),
                    key: this.bytes(),
                    storage_class: this.u32(),
                    capacity_bytes: this.u64(),
                    available_bytes: this.u64(),
                    used_bytes: this.u64(),
                    ..pb::BlockServiceReport::default()
                }),
                ..Default::default()
            }),
        };
        pb::RegistryRequest { header, op: self.rng.random_bool(0.98).then_some(op) }
    }
}
