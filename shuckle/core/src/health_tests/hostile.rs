//! Sends requests with arbitrary contents and timing, and checks that the registry keeps its invariants.

use eggs_proto::flags;
use proptest::prelude::*;

use super::*;
use crate::summary::State;

fn text() -> impl Strategy<Value = String> {
    prop_oneof!["[a-c]:[0-9]{1,5}", ".{0,8}", Just("x".repeat(5000))]
}

fn hostile_report() -> impl Strategy<Value = pb::BlockServiceReport> {
    let key = prop_oneof![Just(32usize), 0usize..40];
    let numbers = prop::array::uniform4(prop_oneof![0u64..4, any::<u64>()]);
    (0u64..5, key, any::<u8>(), 0u32..5, text(), numbers, text()).prop_map(
        |(id, key, byte, storage_class, path, [a, b, c, d], problem)| pb::BlockServiceReport {
            id,
            key: vec![byte % 3; key].into(),
            storage_class,
            failure_domain: path.clone(),
            path,
            capacity_bytes: a,
            available_bytes: b,
            used_bytes: c,
            blocks: d,
            io_errors: d,
            problem,
            read_only: byte % 2 == 1,
            dead_bytes: a,
            opening: byte % 3 == 1,
            erased_blocks: i32::from(byte % 4),
            backup_bytes: b,
            device: c,
            is_encrypted: byte % 2 == 0,
            blocks_max: c,
            counter: Some(pb::DiskCounter { opening: a % 2, at_opening: b, value: c }),
            io_errors_overcome: a,
            space_pool: b % 3,
            write_error: String::new(),
            write_micros: 0,
        },
    )
}

fn hostile() -> impl Strategy<Value = Op> {
    let ids = || prop::collection::vec(0u64..5, 0..5);
    let led = (prop_oneof![0u32..4, 255u32..260], 0u64..4, ids(), ids()).prop_map(
        |(group, term, voters, learners)| pb::LedGroup {
            group,
            term,
            voters,
            learners,
            conf_index: term,
            ..Default::default()
        },
    );
    let host = || prop_oneof!["[a-c]", text()];
    let store = (
        0u64..5,
        -1i32..5,
        host(),
        text(),
        prop::collection::vec(led, 0..3),
        (any::<i64>(), text(), 0u64..3),
    );
    let store =
        store.prop_map(|(id, kind, host, address, led, (clock_offset, problem, boot))| pb::RegisterStore {
            id,
            kind,
            host,
            address,
            led,
            clock_offset,
            problem,
            boot,
            clock_lead: boot * 3_000_000_000,
            level: boot as u32,
            closed_below: boot as u32,
            full: boot == 1,
            transactions: 0,
            slow_transactions: vec![pb::TransactionInfo::default(); (boot as usize) * 20],
            ..Default::default()
        });
    let block = (0u64..5, 0u64..5, any::<u64>(), -1i32..4)
        .prop_map(|(block_service, block, file, kind)| pb::BadBlock { block_service, block, file, kind });
    prop_oneof![
        Just(Op::Hello(pb::Hello {})),
        any::<bool>().prop_map(|with_keys| Op::Map(pb::ClusterMap {
            with_keys,
            known_version: 0,
            ..Default::default()
        })),
        prop::collection::vec(block, 0..6).prop_map(|blocks| Op::ReportBlocks(pb::ReportBlocks { blocks })),
        (prop::collection::vec(0u64..5, 0..4), 0u32..40, 0u32..40).prop_map(
            |(block_services, set, clear)| {
                Op::SetFlags(pb::SetFlags { block_services, set, clear, ..Default::default() })
            }
        ),
        prop::collection::vec(0u64..5, 0..4)
            .prop_map(|block_services| Op::ForgetBlockServices(pb::ForgetBlockServices { block_services })),
        store.prop_map(Op::RegisterStore),
        (prop_oneof![0u32..4, 255u32..260], ids(), 0u64..5, any::<bool>()).prop_map(
            |(group, wanted, preferred, force)| {
                Op::SetReplicas(pb::SetReplicas { group, wanted, preferred, force })
            }
        ),
        (host(), any::<bool>()).prop_map(|(host, undo)| Op::DrainHost(pb::DrainHost { host, undo })),
        (text(), text(), prop::collection::vec(hostile_report(), 0..4), 0u64..3).prop_map(
            |(address, failure_domain, block_services, boot)| Op::RegisterBlockServices(
                pb::RegisterBlockServices {
                    address,
                    failure_domain,
                    block_services,
                    boot,
                    level: 0,
                    ..Default::default()
                }
            )
        ),
        (0u64..3, host(), text(), text(), -1i32..7, 0u64..4).prop_map(
            |(boot, host, address, state, kind, id)| {
                let task = pb::JanitorTask { kind, about: id, state, bytes_done: boot, ..Default::default() };
                let job = pb::JobProgress { id, done: boot == 1, ..Default::default() };
                let tasks = vec![task];
                let jobs = vec![job];
                Op::RegisterJanitor(pb::RegisterJanitor {
                    boot,
                    host,
                    address,
                    tasks,
                    jobs,
                    at_risk: None,
                    ..Default::default()
                })
            }
        ),
        (ids(), 0u64..5).prop_map(|(blocks, block_service)| {
            let bad = |block| pb::BadBlock { block_service, block, ..Default::default() };
            Op::ListBadBlocks(pb::ListBadBlocks {
                forget: blocks.into_iter().map(bad).collect(),
                ..Default::default()
            })
        }),
        (0u64..3, host(), text(), any::<bool>()).prop_map(|(started_at, host, mountpoint, has_ended)| {
            let mount = pb::Mount { started_at, host, mountpoint, ..Default::default() };
            Op::RegisterMount(pb::RegisterMount { mount: Some(mount), has_ended })
        }),
    ]
}

proptest! {
    /// RG-3, RG-4, RG-6 and RG-9 hold for any requests at any time.
    #[test]
    #[ignore = "in the full suite"]
    fn arbitrary_requests_preserve_registry_invariants(
        requests in prop::collection::vec((hostile(), 0u64..20 * SECOND), 0..40)
    ) {
        let mut registry = TestRegistry::new(STALE_AFTER);
        let mut keys: BTreeMap<u64, bytes::Bytes> = BTreeMap::new();
        for (op, wait) in requests {
            registry.now = registry.now.wrapping_add(wait);
            let step = registry.health.request(&registry.table, &op, Time(registry.now)).unwrap();
            if let Step::Log(command) = step {
                let reply = apply(&mut registry.table, registry.now, command.command.unwrap());
                // The command was validated before it was logged, and nothing ran in between, so it must
                // succeed.
                prop_assert!(matches!(reply, Reply::Registered(_) | Reply::Job(_)), "{:?}", reply);
            }
            registry.plan();
            let summary = registry.summary();
            prop_assert_eq!(summary.state == State::Healthy, summary.reasons.is_empty());
            for info in registry.health.map(&registry.table, Time(registry.now), true).unwrap().block_services {
                prop_assert!(info.id != 0 && info.key.len() == 32 && info.storage_class >= 2);
                prop_assert!(info.path.len() <= 4096 && info.failure_domain.len() <= 64);
                let first = keys.entry(info.id).or_insert_with(|| info.key.clone());
                prop_assert_eq!(&*first, &info.key, "RG-3");
            }
            for (_, row) in schema::block_services(&registry.table).unwrap() {
                prop_assert_eq!(row.flags & !flags::SETTABLE, 0, "RG-4");
            }
        }
    }

    /// RG-9: the state machine tolerates bytes that are not a valid command.
    #[test]
    fn arbitrary_bytes_do_not_stop_the_state_machine(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        use eggs_machine::{Machine, Tx};
        let table = MemoryTable::default();
        let mut tx = Tx::new(&table, eggs_machine::hash::StateHash::default());
        prop_assert!(crate::RegistryMachine.apply(&mut tx, Time(1), &bytes).is_ok());
    }
}
