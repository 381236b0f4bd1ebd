//! Directory settings that are stored in the registry: how they are found, and how they are transferred to a
//! successor directory (ADR 0058).

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::{Table, TableError, Tx, group};
use eggs_proto::settings::{DIRECTORIES_MAX, Setting};
use eggs_proto::{Message, RegistryError, ServiceError, Time, pb};
use pb::registry_reply::Result as Reply;

use crate::health::{Health, Step};
use crate::machine::RequestAbort;
use crate::{handovers, schema};

/// An index of the registry's settings rows by directory, so that a request does not have to read them all.
/// It is valid until the next log entry is applied.
#[derive(Debug, Default)]
pub(crate) struct SettingsIndex {
    /// The group's clock when the index was built. Every applied entry advances that clock.
    built_at: Option<Time>,
    areas: BTreeMap<u64, u64>,
    /// When the last snapshot of each directory expires.
    snapshots_until: BTreeMap<u64, Time>,
    /// When the last share link of each directory expires.
    links_until: BTreeMap<u64, Time>,
    exported: BTreeSet<u64>,
    roots: BTreeSet<u64>,
    changing: BTreeSet<u64>,
}

impl SettingsIndex {
    fn refresh(&mut self, view: &dyn Table) -> Result<(), TableError> {
        let built_at = Some(group::clock(view)?);
        if self.built_at == built_at {
            return Ok(());
        }
        let mut snapshots_until = BTreeMap::new();
        for pin in snapshots(view)? {
            let until = if pin.until == 0 { Time::MAX } else { Time(pin.until) };
            let last = snapshots_until.entry(pin.listed_at()).or_insert(until);
            *last = until.max(*last);
        }
        let mut links_until = BTreeMap::new();
        for link in share_links(view)? {
            if crate::share_links::has_lost_maker(view, &link)? {
                continue;
            }
            let last = links_until.entry(link.directory).or_insert(Time::ZERO);
            *last = Time(link.expires_at).max(*last);
        }
        *self = SettingsIndex {
            built_at,
            areas: granted_areas(view)?.map(|area| (area.directory, area.number)).collect(),
            snapshots_until,
            links_until,
            exported: schema::exports(view)?.iter().map(|export| export.directory).collect(),
            roots: schema::access_keys(view)?.iter().map(|key| key.root).collect(),
            changing: handovers::unfinished(view)?.iter().flat_map(pb::Handover::tops).collect(),
        };
        Ok(())
    }
}

impl Health {
    pub(crate) fn find_settings(
        &mut self,
        view: &dyn Table,
        op: &pb::FindSettings,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        if op.directories.len() > DIRECTORIES_MAX {
            return Err(RegistryError::Malformed.with("too many directories at once").into());
        }
        self.settings_index.refresh(view)?;
        let SettingsIndex { areas, snapshots_until, links_until, exported, roots, changing, .. } =
            &self.settings_index;
        let mounted = self.mounts.directories(now).collect::<BTreeSet<_>>();

        let mut found = pb::FoundSettings::default();
        for &directory in &op.directories {
            let settings = pb::RegisteredSettings {
                directory,
                area: areas.get(&directory).copied().unwrap_or(0),
                has_snapshots: snapshots_until.get(&directory).is_some_and(|&until| now < until),
                has_export: exported.contains(&directory),
                has_access_key: roots.contains(&directory),
                has_mount: mounted.contains(&directory),
                has_share_link: links_until.get(&directory).is_some_and(|&until| now < until),
            };
            if settings != (pb::RegisteredSettings { directory, ..Default::default() }) {
                found.directories.push(settings);
            }
            found.is_changing |= changing.contains(&directory);
        }
        Ok(Step::Answer(Reply::Settings(found)))
    }
}

fn granted_areas(view: &dyn Table) -> Result<impl Iterator<Item = pb::Area> + use<>, TableError> {
    Ok(schema::areas(view)?.into_iter().filter(|area| area.state() != pb::AreaState::Clearing))
}

/// Returns the snapshots that count as settings. Export snapshots are left out, because they describe the
/// contents of a bucket.
fn snapshots(view: &dyn Table) -> Result<impl Iterator<Item = pb::Pin> + use<>, TableError> {
    Ok(schema::pins(view)?.into_iter().filter(|pin| !pin.is_of_export()))
}

/// Returns the share links that count as directory settings. Links to a past instant are left out, because a
/// directory's history is not transferred to the directory that replaces it.
fn share_links(view: &dyn Table) -> Result<impl Iterator<Item = pb::ShareLink> + use<>, TableError> {
    Ok(schema::share_links(view)?.into_iter().filter(|link| link.at == 0))
}

/// Atomically transfers all settings of the given directories to the directories that replace them
/// (successors).
pub(crate) fn rebind(tx: &mut Tx<'_>, op: &pb::Successors) -> Result<(), TableError> {
    let successors = op.successors.iter().map(|pair| (pair.old, pair.new)).collect::<BTreeMap<_, _>>();
    Setting::ALL.into_iter().try_for_each(|setting| rebind_kind(tx, setting, &successors))
}

fn rebind_kind(tx: &mut Tx<'_>, setting: Setting, successors: &BTreeMap<u64, u64>) -> Result<(), TableError> {
    match setting {
        Setting::Grants => {
            // A directory is the top of at most one access area.
            let mut tops = granted_areas(tx)?.map(|area| area.directory).collect::<BTreeSet<_>>();
            for area in granted_areas(tx)? {
                let Some(&directory) = successors.get(&area.directory) else { continue };
                if tops.insert(directory) {
                    // Mark the new tree again, because an access area that was created while the tree was
                    // being replaced has no marks in it yet.
                    let state = pb::AreaState::Marking.into();
                    tx.put(
                        schema::area_key(area.number),
                        pb::Area { directory, state, ..area }.encode_to_vec(),
                    )?;
                }
            }
        }
        Setting::Snapshots => {
            for pin in snapshots(tx)? {
                let Some(&successor) = successors.get(&pin.listed_at()) else { continue };
                tx.put(
                    schema::pin_key(pin.directory, &pin.name),
                    pb::Pin { successor, ..pin }.encode_to_vec(),
                )?;
            }
        }
        Setting::Export => {
            for export in schema::exports(tx)? {
                let Some(&directory) = successors.get(&export.directory) else { continue };
                tx.put(schema::export_key(export.id), pb::Export { directory, ..export }.encode_to_vec())?;
            }
        }
        Setting::AccessKeyRoot => {
            for key in schema::access_keys(tx)? {
                let Some(&root) = successors.get(&key.root) else { continue };
                tx.put(schema::access_key_key(&key.id), pb::AccessKey { root, ..key }.encode_to_vec())?;
            }
        }
        Setting::ShareLinks => {
            for link in share_links(tx)? {
                let Some(&directory) = successors.get(&link.directory) else { continue };
                tx.put(schema::share_link_key(link.id), pb::ShareLink { directory, ..link }.encode_to_vec())?;
            }
        }
        // These settings need no transfer here: shards store quotas, policies and keys, and a mount finds its
        // new directory by itself.
        Setting::Quota | Setting::Policies | Setting::Keys | Setting::Mount => {}
    }
    Ok(())
}
