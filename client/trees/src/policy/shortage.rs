//! Detects layouts for which a cluster has too few disks or failure domains.

use std::collections::BTreeMap;

use eggs_client::Policies;
use eggs_proto::flags;
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::pb::{BlockServiceInfo, Shape, SpanRule};
use eggs_proto::policy::{self, class_name, layout_name};
use eggs_proto::text::count;
use eggs_rules::hardware::{FitRequest, Hardware, LayoutShortage as Lack};

/// A layout for which there are too few disks or failure domains. It displays as a sentence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    /// Whether files with this layout cannot be written at all. If false, they can be written but are less
    /// safe.
    pub prevents_writes: bool,
    text: String,
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns the requirements of the layouts in `policies` that these disks do not meet.
pub fn shortages(policies: &Policies, disks: &[BlockServiceInfo]) -> Vec<Shortage> {
    let (Some(span), Some(block)) = (&policies.span, &policies.block) else { return Vec::new() };
    let mut warnings = Vec::new();
    for rule in span.rules.iter().filter(|rule| rule.data > 0) {
        let size = rule.max_size.div_ceil(rule.data);
        let class =
            block.rules.iter().find(|rule| rule.max_size >= size).map_or(0, |rule| rule.storage_class);
        let usable = |disk: &&BlockServiceInfo| {
            disk.storage_class == class && flags::writable(disk.flags) && !disk.read_only
        };
        let usable: Vec<&BlockServiceInfo> = disks.iter().filter(usable).collect();
        if class == u32::from(CLASS_CLOUD) && usable.iter().all(|disk| flags::is_bucket(disk.flags)) {
            let text = "no bucket accepts blocks: such files cannot be written".to_owned();
            if usable.is_empty() {
                warnings.push(Shortage { prevents_writes: true, text });
            }
            continue;
        }
        if let Some(fitting) = policy::fitting(policies).filter(|_| class != u32::from(CLASS_CLOUD)) {
            warnings.extend(of_fitted(&FitRequest::new(rule.max_size, class, fitting), disks));
            continue;
        }
        let mut domains: BTreeMap<&str, u32> = BTreeMap::new();
        usable.iter().for_each(|disk| *domains.entry(&disk.failure_domain).or_default() += 1);
        let needed = (rule.data + rule.parity) as usize;
        let layout = layout_name(rule.data, rule.parity);
        let class = class_name(class);
        if usable.len() < needed {
            let text = format!(
                "{layout} needs {needed} {class} disks, but there are {}: such files can neither be written nor moved to other disks",
                usable.len()
            );
            warnings.push(Shortage { prevents_writes: true, text });
        } else if domains.len() < needed {
            let shape = Shape { data: rule.data, parity: rule.parity, ..Default::default() };
            let what =
                if rule.parity == 0 || shape.can_be_safe(&domains.values().copied().collect::<Vec<_>>()) {
                    "crowded, which does no harm"
                } else {
                    "exposed: the failure of one domain can lose them"
                };
            let text = format!(
                "{layout} needs {needed} failure domains with {class} disks, but there are {}: spans will be {what}",
                domains.len()
            );
            warnings.push(Shortage { prevents_writes: false, text });
        }
    }
    warnings.dedup();
    warnings
}

/// Returns a warning if spans of some size would get less parity on disks under the policies `after` than
/// under `before`.
pub(super) fn lower_parity(before: &Policies, after: &Policies) -> Option<String> {
    policy::longest_span(after).filter(|(_, layout)| layout.storage_class != u32::from(CLASS_CLOUD))?;
    let old_rules = &before.span.as_ref()?.rules;
    let new_rules = &after.span.as_ref()?.rules;
    let lowered = |size: u32| {
        let new = parity_of(new_rules, size)?;
        (new < parity_of(old_rules, size)?).then_some(new)
    };
    let least = old_rules.iter().chain(new_rules).filter_map(|rule| lowered(rule.max_size)).min()?;
    Some(format!("Afterwards, new files {}.", survival(least)))
}

/// Returns the parity of a span of this size, or `None` if it is stored inline.
fn parity_of(rules: &[SpanRule], size: u32) -> Option<u32> {
    let rule = rules.iter().find(|rule| rule.max_size >= size).or(rules.last())?;
    (rule.data > 0).then_some(rule.parity)
}

/// Describes how many drive losses files with this parity survive. The text completes a sentence whose
/// subject is those files.
pub fn survival(parity: u32) -> String {
    match parity {
        0 => "have only one copy".to_owned(),
        _ => format!("survive the loss of only {}", count(parity.into(), "drive", "drives")),
    }
}

/// Checks for a drive shortage for an automatically chosen (fitted) layout, which only needs enough drives
/// for its minimum parity.
fn of_fitted(request: &FitRequest<'_>, disks: &[BlockServiceInfo]) -> Option<Shortage> {
    let Err(Lack::Drives { needed, alive }) = Hardware::new(disks, None).fit(request) else { return None };
    let class = match request.fitting.fit() {
        eggs_proto::pb::Fit::InClass => format!("{} ", class_name(request.storage_class)),
        _ => String::new(),
    };
    let lack = match alive {
        0 => format!("no {class}disk accepts blocks"),
        _ => format!("a parity of {} needs {needed} {class}drives, but there are {alive}", needed - 1),
    };
    let text = format!("{lack}: such files can neither be written nor moved to other disks");
    Some(Shortage { prevents_writes: true, text })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disks(count: u64, domains: u64) -> Vec<BlockServiceInfo> {
        let disk = |n| BlockServiceInfo {
            id: n,
            storage_class: 3,
            failure_domain: format!("d{}", n % domains),
            ..BlockServiceInfo::default()
        };
        (0..count).map(disk).collect()
    }

    #[test]
    fn warns_about_too_few_disks_or_domains() {
        let policies = eggs_proto::policy::defaults();
        assert_eq!(shortages(&policies, &disks(6, 6)), []);
        let [few] = &shortages(&policies, &disks(5, 5))[..] else { panic!() };
        assert!(
            few.prevents_writes && few.text.contains("4+2 needs 6 FLASH disks, but there are 5"),
            "{few}"
        );
        let [near] = &shortages(&policies, &disks(8, 4))[..] else { panic!() };
        assert!(near.text.contains("will be crowded"), "{near}");
        assert!(shortages(&policies, &disks(8, 2)).iter().any(|near| near.text.contains("will be exposed")));
        let mut broken = disks(6, 6);
        broken[0].flags = flags::NO_WRITE;
        assert_eq!(shortages(&policies, &broken).len(), 1);
    }
}
