//! Randomly generated hardware under one real shard, with the registry's view of it and the janitor's
//! decisions. Blocks have sizes but no contents.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use eggs_janitor_core::{Disks, Need, passes, refit, spread};
use eggs_machine::hash::StateHash;
use eggs_machine::{Machine, MemoryTable, Tx};
use eggs_proto::limits::LEVEL;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{BlockId, BlockServiceId, InodeId, ShardId, Time, mac, pb, policy};
use eggs_rules::hardware::Hardware;
use eggs_shard_core::{Cluster, ShardMachine, level, shapes};
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::registry::Registry;

const SHARD: ShardId = ShardId(1);
const KEY: mac::Key = [7; 32];
const CRC: u32 = 77;

pub struct Rack {
    pub rng: ChaCha8Rng,
    /// The disks as their hosts report them. `used_bytes` is kept in sync with the spans.
    pub disks: Vec<pb::BlockServiceInfo>,
    pub losses: Option<u32>,
    /// The single span of each file.
    pub spans: BTreeMap<u64, pb::Span>,
    /// The real registry, if used. Otherwise the map has the flags of `disks` and the default target for
    /// their drives.
    pub registry: Option<RefCell<Registry>>,
    /// The blocks that the janitor knows to be missing or corrupt.
    pub bad: BTreeSet<(BlockServiceId, BlockId)>,
    table: MemoryTable,
    now: Time,
}

impl Rack {
    pub fn new(seed: u64) -> Rack {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let mut table = MemoryTable::default();
        let mut tx = Tx::new(&table, StateHash::default());
        ShardMachine { shard: SHARD }.genesis(&mut tx).unwrap();
        let (batch, _) = tx.finish();
        table.apply(batch);
        let mut rack = Rack {
            rng,
            disks: Vec::new(),
            losses: None,
            spans: BTreeMap::new(),
            registry: None,
            bad: BTreeSet::new(),
            table,
            now: Time(1),
        };
        let raise = level::due(&rack.table, &Cluster::from_map(&rack.disk_map())).unwrap().unwrap();
        rack.apply(&raise).unwrap();
        rack
    }

    /// Returns the full map, after letting the shard count its spans. The metadata is placed on separate
    /// hosts.
    pub fn map(&mut self) -> pb::ClusterMapReply {
        let map = self.disk_map();
        let cluster = Cluster::from_map(&map);
        while let Some(step) = shapes::due(&self.table, &cluster).unwrap() {
            self.apply(&step).unwrap();
        }
        let counts = shapes::report(&self.table, &cluster).unwrap();
        assert!(counts.is_some());
        let spans = Some(pb::ClusterSpans { counts, shards_unknown: 0, counted_at: u64::MAX });
        // Five replicas, so that the blocks decide what can be lost.
        let store = |id| pb::StoreInfo { id, host: format!("meta{id}"), alive: true, ..Default::default() };
        let groups = vec![pb::GroupPlace { voters: (1..=5).collect(), ..Default::default() }];
        pb::ClusterMapReply { spans, stores: (1..=5).map(store).collect(), groups, ..map }
    }

    fn disk_map(&self) -> pb::ClusterMapReply {
        let mut block_services = self.disks.clone();
        for disk in &mut block_services {
            // The directories of a file system report equal shares of it.
            let (directories, free_bytes) = self.device(disk.device);
            disk.available_bytes = free_bytes / directories;
            disk.key = KEY.to_vec().into();
        }
        if let Some(registry) = &self.registry {
            return registry.borrow_mut().send_heartbeats(&block_services);
        }
        eggs_shuckle_core::drives::arrange(&mut block_services, &BTreeMap::new());
        let layouts = Some(Hardware::new(&block_services, self.losses).layouts());
        pb::ClusterMapReply { block_services, layouts, level: LEVEL, ..Default::default() }
    }

    /// Returns a device's number of directories and its free bytes.
    pub fn device(&self, device: u64) -> (u64, u64) {
        let disks = || self.disks.iter().filter(|disk| disk.device == device);
        let capacity: u64 = disks().map(|disk| disk.capacity_bytes).sum();
        (disks().count() as u64, capacity - disks().map(|disk| disk.used_bytes).sum::<u64>())
    }

    pub fn disk(&self, block: &pb::Block) -> &pb::BlockServiceInfo {
        &self.disks[block.block_service as usize - 1]
    }

    /// Stores a file using the default policies, and returns its blocks.
    pub fn put(&mut self, size: u32) -> Result<pb::Blocks, String> {
        let policies = policy::of_root(&self.disk_map());
        let (_, usual) = policy::longest_span(&policies).unwrap();
        let pb::AddCopy { eden: file, cookie, certify } =
            self.write(size, usual, policy::fitting(&policies).unwrap())?;
        let directory = InodeId::ROOT.0;
        let name = file.to_string().into();
        let link = pb::LinkEden {
            file,
            cookie,
            certify,
            directory,
            name,
            size: size.into(),
            crc: CRC,
            ..Default::default()
        };
        self.run(Op::LinkEden(link)).unwrap();
        self.read_again(file);
        Ok(self.spans[&file].blocks.clone().unwrap())
    }

    /// Repairs, refits and spreads until nothing more can be done.
    pub fn settle(&mut self) {
        for _ in 0..50 {
            let files = self.spans.keys().copied().collect::<Vec<_>>();
            if files.into_iter().filter(|&file| self.improve(file)).count() == 0 {
                return;
            }
        }
        panic!("the janitor does not come to rest");
    }

    fn improve(&mut self, file: u64) -> bool {
        let span = self.spans[&file].clone();
        let disks = Disks::of(&self.disk_map());
        let bad = self.bad.clone();
        let need = Need::of(&span, &disks, &bad);
        let has_changed = if need.lost() {
            false
        } else if need.any() {
            need.steps(false).into_iter().any(|indexes| self.replace(file, indexes, Vec::new()))
                || refit::narrower(&span, &disks, 0).is_some_and(|to| self.refit(file, to))
        } else if !passes::is_movable(&disks.shape(&span).unwrap(), &disks) {
            false
        } else if let Some(to) = refit::better(&span, &disks, &bad, 0) {
            self.refit(file, to)
        } else {
            let step = spread::step(&span, &disks, &bad);
            step.is_some_and(|step| {
                self.replace(file, step.need.copy, step.to.iter().map(|id| id.0).collect())
            })
        };
        self.read_again(file);
        has_changed
    }

    fn replace(&mut self, file: u64, indexes: Vec<u32>, only: Vec<u64>) -> bool {
        let all = self.spans[&file].all_blocks().collect::<Vec<_>>();
        let blocks = indexes.iter().map(|&index| all[index as usize].block).collect();
        let place = pb::PlaceReplacements { file, indexes, blocks, only, ..Default::default() };
        let Ok(Answer::Eden(eden)) = self.run(Op::PlaceReplacements(place)) else { return false };
        self.run(Op::SwapBlocks(pb::SwapBlocks {
            eden: eden.file,
            cookie: eden.cookie,
            proofs: proofs(&eden),
        }))
        .unwrap();
        true
    }

    fn refit(&mut self, file: u64, to: pb::SpanLayout) -> bool {
        let first_block = self.spans[&file].all_blocks().next().unwrap().block;
        let fitting = pb::Fitting { data_min: to.data, ..pb::Fitting::new(pb::Fit::AnyClass, to.parity) };
        let blocks =
            Some(self.write(self.spans[&file].size, to, fitting).expect("the shard agrees with the janitor"));
        let change = Some(pb::swap_span::Change::Refit(pb::Refit { blocks, first_block }));
        self.run(Op::SwapSpan(pb::SwapSpan { file, offset: 0, change })).unwrap();
        true
    }

    fn write(
        &mut self,
        size: u32,
        layout: pb::SpanLayout,
        fitting: pb::Fitting,
    ) -> Result<pb::AddCopy, String> {
        let mut start = |pb::SpanLayout { storage_class, data, parity }| {
            let blocks = vec![pb::NewBlock { crc: CRC, cell_crcs: vec![CRC] }; (data + parity) as usize];
            let cell_size = size.div_ceil(data);
            let fitting = Some(fitting);
            let blocks = pb::NewBlocks {
                storage_class,
                data,
                parity,
                stripes: 1,
                cell_size,
                blocks,
                fitting,
                ..Default::default()
            };
            let span = Some(pb::NewSpan {
                offset: 0,
                size,
                crc: CRC,
                body: Some(pb::new_span::Body::Blocks(blocks)),
            });
            match self.run(Op::StartEden(pb::StartEden {
                directory: InodeId::ROOT.0,
                span,
                ..Default::default()
            }))? {
                Answer::Eden(eden) => Ok::<_, String>(eden),
                other => panic!("{other:?}"),
            }
        };
        let mut eden = start(layout)?;
        if let Some(named) = eden.blocks[0].instead {
            eden = start(named).expect("places for the layout that the shard has named");
        }
        let certify = Some(pb::CertifySpan { offset: 0, proofs: proofs(&eden) });
        Ok(pb::AddCopy { eden: eden.file, cookie: eden.cookie, certify })
    }

    /// Reloads a file's span and updates disk usage. Garbage counts as erased immediately.
    fn read_again(&mut self, file: u64) {
        let op = pb::shard_request::Op::GetSpans(pb::GetSpans { file, ..Default::default() });
        let Ok(pb::shard_reply::Result::GetSpans(mut page)) =
            eggs_shard_core::read(SHARD, &self.table, &op, self.now)
        else {
            panic!("no spans")
        };
        let span = page.spans.remove(0);
        for (block, size) in span.sized_blocks() {
            self.disks[block.block_service as usize - 1].used_bytes += u64::from(size);
        }
        for (block, size) in self.spans.insert(file, span).unwrap_or_default().sized_blocks() {
            self.disks[block.block_service as usize - 1].used_bytes -= u64::from(size);
        }
    }

    fn run(&mut self, op: Op) -> Result<Answer, String> {
        let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..Default::default() };
        let cluster = Cluster::from_map(&self.disk_map());
        let entropy = &mut || self.rng.random();
        let command =
            eggs_shard_core::prepare(SHARD, &self.table, write, true, self.now, entropy, &cluster).unwrap();
        self.apply(&command)
    }

    fn apply(&mut self, command: &pb::ShardCommand) -> Result<Answer, String> {
        self.now.0 += 1000;
        let mut tx = Tx::new(&self.table, StateHash::default());
        let outcome =
            ShardMachine { shard: SHARD }.apply(&mut tx, self.now, &command.encode_to_vec()).unwrap();
        let (batch, _) = tx.finish();
        self.table.apply(batch);
        match pb::WriteReply::decode(outcome.reply).unwrap().results.remove(0).result.unwrap() {
            Answer::Error(error) => Err(error.message),
            answer => Ok(answer),
        }
    }
}

fn proofs(eden: &pb::EdenReply) -> Vec<bytes::Bytes> {
    let proof = |placed: &pb::PlacedBlock| {
        mac::write_proof(
            &KEY,
            BlockServiceId(placed.block_service),
            BlockId(placed.block),
            placed.size,
            placed.crc,
        )
    };
    eden.blocks.iter().map(|placed| proof(placed).to_vec().into()).collect()
}
