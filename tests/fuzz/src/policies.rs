//! Fuzz targets for directory policies, in text and stored form. The output of `policy get` must parse back
//! to the same policy.

use eggs_proto::limits::{BLOCK_BYTES_MAX, CLASS_FLASH, CLASS_HDD};
use eggs_proto::pb::{self, Policies, VersioningChange};
use eggs_proto::policy;
use eggs_proto::retention::{self, Word};
use prost::Message as _;

use crate::Target;
use crate::policy_text::{self as text, KINDS, Parsed};

/// The input is one word of `policy set`.
pub const TEXT: Target = Target { name: "policy-text", check: check_text, seeds: texts };
/// The input is an encoded `Policies` message.
pub const STORED: Target = Target { name: "policy-stored", check: check_stored, seeds: stored };

fn check_text(input: &[u8]) -> bool {
    let Ok(parsed) = text::parse(&String::from_utf8_lossy(input)) else { return false };
    match parsed {
        Parsed::Stored { value, .. } => check_valid(&value),
        Parsed::Kept(kept) => check_valid(&keeping(kept)),
        Parsed::Locked(is_on) => assert_reads_as("locked", text::switch_text(is_on), &parsed),
        Parsed::Share(is_on) => assert_reads_as("share", text::switch_text(is_on), &parsed),
        Parsed::Durable(durable) => {
            assert_reads_as("durable", eggs_proto::policy::durable_name(durable), &parsed);
        }
        Parsed::Lifetime(word, ns) => assert_reads_as(word.name(), &text::lifetime_text(word, ns), &parsed),
        Parsed::Versioning(change) => {
            assert!(matches!(change, VersioningChange::On | VersioningChange::Suspend));
        }
        Parsed::Tiers(tiers) => {
            let printed = text::tier_texts(tiers).into_iter().find_map(|(name, value)| Some((name, value?)));
            let (name, value) = printed.unwrap();
            assert_reads_as(name, &value, &parsed);
        }
    }
    true
}

fn keeping(kept: pb::Kept) -> Policies {
    Policies {
        retention: Some(pb::Retention { kept: Some(kept), ..Default::default() }),
        ..Policies::default()
    }
}

fn read_back(name: &str, value: &str) -> Parsed {
    text::parse(&format!("{name}={value}"))
        .unwrap_or_else(|why| panic!("{name}={value} is printed, but: {why}"))
}

fn assert_reads_as(name: &str, value: &str, expected: &Parsed) {
    assert_eq!(&read_back(name, value), expected, "{name}={value}");
}

fn check_stored(input: &[u8]) -> bool {
    let Ok(policies) = Policies::decode(input) else { return false };
    assert_eq!(Policies::decode(&policies.encode_to_vec()[..]).unwrap(), policies);
    if policy::validate(&policies).is_ok() {
        check_valid(&policies);
        return true;
    }
    // Programs must be able to show an invalid policy, too.
    assert!(KINDS.iter().all(|&(_, kind)| !text::text(&policies, kind).contains(' ')));
    assert_eq!(policy::longest_span(&policy::complete(policies, None)), None);
    false
}

fn check_valid(policies: &Policies) {
    check_printed(policies);
    for layouts in [None, Some(&layouts())] {
        let complete = policy::complete(policies.clone(), layouts);
        assert_eq!(policy::validate(&complete), Ok(()));
        assert!(policy::longest_span(&complete).is_some(), "valid policies give a large file no layout");
        let again = policy::complete(complete.clone(), layouts);
        assert_eq!(policy::fitting(&again), policy::fitting(&complete));
        assert_eq!((again.span, again.block), (complete.span, complete.block));
    }
}

fn check_printed(policies: &Policies) {
    let mut again = Policies::default();
    for (name, kind) in KINDS {
        let printed = text::text(policies, kind);
        if printed != "unset"
            && let Parsed::Stored { value, .. } = read_back(name, &printed)
        {
            again = policy::inherit(again, &value);
        }
    }
    assert_eq!((&again.span, again.stripe), (&policies.span, policies.stripe));
    assert_eq!(block_rules(&again), block_rules(policies));

    let kept = retention::own(policies).and_then(|own| own.kept).unwrap_or_default();
    for word in Word::ALL {
        if let Some(printed) = text::word_text(policies, word) {
            let Parsed::Kept(again) = read_back(word.name(), &printed) else { panic!("{printed}") };
            assert_eq!(word.of(&again), word.of(&kept));
        }
    }
}

/// Returns the block rules with their sizes capped, because all limits that no block can exceed are
/// equivalent.
fn block_rules(policies: &Policies) -> Vec<(u32, u32)> {
    let rules = policies.block.iter().flat_map(|block| &block.rules);
    rules.map(|rule| (rule.max_size.min(BLOCK_BYTES_MAX), rule.storage_class)).collect()
}

/// Returns the layouts for three flash drives and six hard disks.
fn layouts() -> pb::Layouts {
    let layout = |class: u8, data| Some(pb::SpanLayout { storage_class: class.into(), data, parity: 2 });
    let flash = pb::UsualLayouts { small: layout(CLASS_FLASH, 1), large: layout(CLASS_FLASH, 1), disks: 3 };
    let hdd = pb::UsualLayouts { small: layout(CLASS_HDD, 1), large: layout(CLASS_HDD, 4), disks: 6 };
    let any_class = Some(pb::UsualLayouts { small: flash.small, ..hdd });
    pb::Layouts { losses: None, any_class, classes: vec![flash, hdd], targets: Vec::new() }
}

fn texts() -> Vec<Vec<u8>> {
    let words = "span=4K:inline,64KiB:mirror3,64M:4+2 block=1M:FLASH,8M:CLASS7,HDD stripe=256K snapshot=30d,100v \
                 keep=6mo1h5ns keep=all versions=10 daily=7 weekly=5 locked=on share=off cloud=1.5h local=all spill=CLOUD \
                 versioning=suspended noncurrent=1y expire=never object-lock=7d \
                 keep=18446744073709551615s999ms";
    words.split(' ').map(Vec::from).collect()
}

fn stored() -> Vec<Vec<u8>> {
    let kept = pb::Kept { keep_ns: Some(1 << 40), versions: Some(9), daily: Some(7), ..Default::default() };
    let all = [policy::defaults(), keeping(kept), policy::complete(keeping(kept), Some(&layouts()))];
    all.iter().map(Policies::encode_to_vec).collect()
}
