//! Tracks the heartbeats of stores (the data directories of metadata daemons): which stores are alive, and
//! which groups they lead.

use std::time::Duration;

use eggs_machine::{Table, TableError};
use eggs_proto::{GroupId, RegistryError, ServiceError, StoreId, Time, pb};
use pb::StoreKind;
use pb::registry_command::Command;

use crate::claims::CurrentHolder;
use crate::cuts::StoreConnectivity;
use crate::health::{Health, Step, log, registered};
use crate::load::ShardRequestRate;
use crate::machine::{RequestAbort, conflict};
use crate::schema::kind_name;
use crate::spans::ReportedSpanCounts;
use crate::{level, machine, schema, validate};

/// The last heartbeat of a store.
#[derive(Debug, Clone)]
pub(crate) struct StoreHealth {
    pub(crate) kind: StoreKind,
    pub(crate) host: String,
    pub(crate) address: String,
    boot: u64,
    /// Boot id of the previous process, which must have ended.
    former_boot: Option<u64>,
    pub(crate) last_seen: Time,
    pub(crate) clock_offset: i64,
    pub(crate) clock_lead: u64,
    pub(crate) clock: Option<pb::ClockReport>,
    pub(crate) level: u32,
    pub(crate) closed_below: u32,
    pub(crate) birthmark: u64,
    pub(crate) device: u64,
    pub(crate) full: bool,
    pub(crate) unchecked: u32,
    pub(crate) problem: String,
    pub(crate) hearing: StoreConnectivity,
}

/// The last report of a group's leader.
#[derive(Debug, Clone)]
pub(crate) struct Lead {
    pub(crate) store: StoreId,
    pub(crate) term: u64,
    /// Whether the store still leads the group, according to its latest heartbeat.
    leading: bool,
    pub(crate) last_seen: Time,
    pub(crate) applied_index: u64,
    pub(crate) log_bytes: u64,
    pub(crate) weight: u64,
    pub(crate) waiting_bytes: u64,
    pub(crate) load: ShardRequestRate,
    pub(crate) spans: Option<ReportedSpanCounts>,
    membership: pb::Membership,
    pub(crate) progress: Vec<pb::ReplicaProgress>,
}

impl Health {
    /// Handles a store's heartbeat (RG-5, RG-7, RG-21).
    pub(crate) fn register_store(
        &mut self,
        view: &dyn Table,
        op: &pb::RegisterStore,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        let level = self.level(view)?;
        validate::register_store(op)?;
        level::check(level, op)?;
        let id = StoreId(op.id);
        let row = schema::store(view, id)?;
        let others = schema::stores(view)?;
        let full = row.is_none() && others.len() >= validate::STORES_MAX;
        if full || (!self.stores.contains_key(&id) && self.stores.len() >= 2 * validate::STORES_MAX) {
            let message = "the cluster has no room for more stores".into();
            return Err(pb::Error { message, ..RegistryError::Malformed.bare() }.into());
        }
        if let Some(taken) = self.one_of_a_kind(row.as_ref(), &others, id, op, now)? {
            return Err(self.claims.refuse((id.0, op.boot), &taken, now).into());
        }
        self.claims.settle((id.0, op.boot));
        self.remember(&others, id, op, now);
        let moved = row.is_none_or(|row| row.host != op.host || row.address != op.address);
        if moved {
            let host = op.host.clone();
            let address = op.address.clone();
            return Ok(log(Command::PutStore(pb::PutStore { id: op.id, kind: op.kind, host, address })));
        }
        let groups = self.new_memberships(view, id, op)?;
        if !groups.is_empty() {
            return Ok(log(Command::PutGroups(pb::PutGroups { groups })));
        }
        let raise = self.raise(view, now)?;
        Ok(raise.map_or_else(registered, |raise| log(Command::RaiseLevel(raise))))
    }

    /// RG-5: each store has one live process, and each host has one live store of a kind. Returns the
    /// conflicting process, if there is or may be one.
    fn one_of_a_kind(
        &self,
        row: Option<&pb::StoreRow>,
        others: &[(StoreId, pb::StoreRow)],
        id: StoreId,
        op: &pb::RegisterStore,
        now: Time,
    ) -> Result<Option<CurrentHolder>, pb::Error> {
        if let Some(row) = row {
            machine::same_kind(id, row, op.kind())?;
        }
        let heard = self.stores.get(&id);
        let last_seen = |id: StoreId| self.stores.get(&id).map_or(Time::ZERO, |heard| heard.last_seen);
        let copy_of = |at: &str, copy: bool| CurrentHolder {
            last_seen: last_seen(id),
            copy,
            text: format!("store {id} of host {} was seen at {at}, and asks from {}", op.host, op.address),
            fault: "two copies of one data directory?",
        };
        let known = heard.map(|heard| &heard.address).or(row.map(|row| &row.address));
        // A restored store has no address before its first heartbeat.
        let known = known.filter(|address| !address.is_empty());
        if let Some(address) = known.filter(|address| **address != op.address && self.alive(id, now)) {
            return Ok(Some(copy_of(address, false)));
        }
        if let Some(heard) = heard {
            if heard.kind != op.kind() {
                return Err(conflict(format!("store {id} is a {} store", kind_name(heard.kind))));
            }
            // Another process has taken over this one's address, but this one is still reporting.
            let by = self.replaced.get(&id).filter(|by| heard.boot == op.boot && self.alive(**by, now));
            if by.is_some() || (heard.former_boot == Some(op.boot) && self.alive(id, now)) {
                return Ok(Some(copy_of(&heard.address, true)));
            }
        }
        // An earlier store at the same address is not a conflict, because its process has ended and its disk
        // is gone.
        let other = self
            .on_host(others, op)
            .find(|(other, address)| *other != id && *address != op.address && self.alive(*other, now));
        Ok(other.map(|(other, address)| CurrentHolder {
            last_seen: last_seen(other),
            copy: false,
            text: format!(
                "host {} has {} store {other}, seen at {address}, and {id} asks from {}",
                op.host,
                kind_name(op.kind()),
                op.address
            ),
            fault: "if this machine was replaced, keep its services off, and empty its data and disks before it joins again; \
                    otherwise give each host its own --host",
        }))
    }

    /// Returns the stores with the same kind and host as `op`, with their addresses.
    fn on_host<'a>(
        &'a self,
        rows: &'a [(StoreId, pb::StoreRow)],
        op: &'a pb::RegisterStore,
    ) -> impl Iterator<Item = (StoreId, &'a str)> {
        let heard = self.stores.iter().filter(|(_, heard)| heard.kind == op.kind() && heard.host == op.host);
        let heard = heard.map(|(&id, heard)| (id, heard.address.as_str()));
        let unheard = rows
            .iter()
            .filter(|(id, row)| !self.stores.contains_key(id) && row.kind == op.kind && row.host == op.host);
        heard.chain(unheard.map(|(id, row)| (*id, row.address.as_str())))
    }

    fn remember(&mut self, rows: &[(StoreId, pb::StoreRow)], id: StoreId, op: &pb::RegisterStore, now: Time) {
        let replaced: Vec<StoreId> = self
            .on_host(rows, op)
            .filter(|(other, at)| *other != id && *at == op.address)
            .map(|(other, _)| other)
            .collect();
        self.replaced.extend(replaced.into_iter().map(|other| (other, id)));
        self.replaced.remove(&id);
        let before = self.stores.get(&id);
        let former_boot = match before {
            Some(before) if before.boot != op.boot => Some(before.boot),
            Some(before) => before.former_boot,
            None => None,
        };
        let hearing = before.filter(|before| before.boot == op.boot).map(|before| &before.hearing);
        let health = StoreHealth {
            hearing: StoreConnectivity::of(op, hearing, now),
            kind: op.kind(),
            host: op.host.clone(),
            address: op.address.clone(),
            boot: op.boot,
            former_boot,
            last_seen: now,
            clock_offset: op.clock_offset,
            clock_lead: op.clock_lead,
            clock: op.clock,
            level: op.level,
            closed_below: op.closed_below,
            birthmark: op.birthmark,
            device: op.device,
            full: op.full,
            unchecked: op.unchecked,
            problem: op.problem.clone(),
        };
        self.stores.insert(id, health);
        for lead in self.leads.values_mut().filter(|lead| lead.store == id) {
            lead.leading = false;
        }
        for led in &op.led {
            let Ok(group) = validate::group(led.group) else { continue };
            // RG-13: if two stores claim to lead, the higher term wins.
            if self.leads.get(&group).is_some_and(|lead| lead.store != id && lead.term > led.term) {
                continue;
            }
            if group == GroupId::CROSSDIR {
                self.transactions = op.transactions;
                self.slow_transactions.clone_from(&op.slow_transactions);
            }
            let spans = ReportedSpanCounts::of(led, self.leads.get(&group));
            let same = self.leads.get(&group).filter(|lead| lead.store == id && lead.term == led.term);
            let load = same.map_or_else(|| ShardRequestRate::new(led, now), |lead| lead.load.next(led, now));
            self.leads.insert(group, Lead { spans, load, ..Lead::of(id, led, now) });
        }
    }

    /// RG-7: returns only the memberships that have changed.
    fn new_memberships(
        &self,
        view: &dyn Table,
        id: StoreId,
        op: &pb::RegisterStore,
    ) -> Result<Vec<pb::PutGroup>, TableError> {
        let mut puts = Vec::new();
        for led in &op.led {
            let Ok(group) = validate::group(led.group) else { continue };
            let Some(lead) = self.leads.get(&group).filter(|lead| lead.store == id) else { continue };
            let known = schema::group(view, group)?.and_then(|row| row.membership);
            let news = match &known {
                None => true,
                Some(known) => known.index <= lead.membership.index && *known != lead.membership,
            };
            if news {
                let membership = Some(lead.membership.clone());
                puts.push(pb::PutGroup { group: led.group, founding: Vec::new(), wanted: None, membership });
            }
        }
        Ok(puts)
    }

    // ---- queries ----

    /// Returns whether the store has reported recently, or the registry started too recently to draw
    /// conclusions from its silence.
    pub(crate) fn alive(&self, id: StoreId, now: Time) -> bool {
        match self.stores.get(&id) {
            _ if self.replaced.contains_key(&id) => false,
            Some(heard) => Self::fresh(heard.last_seen, now),
            None => self.patient(now),
        }
    }

    /// Returns whether the store has not reported since the registry started, and is not known to be gone.
    pub(crate) fn is_awaited(&self, id: StoreId) -> bool {
        !self.stores.contains_key(&id) && !self.replaced.contains_key(&id)
    }

    /// Returns the last heartbeat of a store, if it is recent.
    pub(crate) fn heard(&self, id: StoreId, now: Time) -> Option<&StoreHealth> {
        self.stores.get(&id).filter(|_| self.alive(id, now))
    }

    /// Returns how long the store has been silent, counting from the registry's start if it has never
    /// reported.
    pub(crate) fn silent_for(&self, id: StoreId, now: Time) -> Duration {
        now.since(self.stores.get(&id).map_or(self.started_at, |heard| heard.last_seen))
    }

    /// Returns the current leader of the group, if it has reported recently.
    pub(crate) fn leader(&self, group: GroupId, now: Time) -> Option<&Lead> {
        self.leads.get(&group).filter(|lead| lead.leading && self.heard(lead.store, now).is_some())
    }

    /// Returns the last report of the group's last leader, even if that leader is gone.
    pub(crate) fn last_lead(&self, group: GroupId) -> Option<&Lead> {
        self.leads.get(&group)
    }

    /// Returns the members of the group, as logged or as reported since.
    pub(crate) fn membership(&self, group: GroupId, row: &pb::GroupRow) -> Option<pb::Membership> {
        let heard = self.leads.get(&group).map(|lead| &lead.membership);
        match (heard, &row.membership) {
            (Some(heard), Some(logged)) if heard.index < logged.index => Some(logged.clone()),
            (Some(heard), _) => Some(heard.clone()),
            (None, logged) => logged.clone(),
        }
    }
}

impl Lead {
    fn of(store: StoreId, led: &pb::LedGroup, now: Time) -> Lead {
        let sorted = |ids: &[u64]| {
            let mut ids = ids.to_vec();
            ids.sort_unstable();
            ids
        };
        Lead {
            store,
            term: led.term,
            leading: true,
            last_seen: now,
            applied_index: led.applied_index,
            log_bytes: led.log_bytes,
            weight: led.weight,
            waiting_bytes: led.waiting_bytes,
            load: ShardRequestRate::new(led, now),
            spans: None,
            membership: pb::Membership {
                voters: sorted(&led.voters),
                learners: sorted(&led.learners),
                index: led.conf_index,
            },
            progress: led.progress.clone(),
        }
    }
}

/// Returns whether the group's leader stepped down so recently that its successor's heartbeat may still be in
/// flight (RG-13). Every planned leader transfer passes through this state, so it says nothing about the
/// group's health yet.
#[doc(hidden)]
pub fn awaits_leader(map: &pb::ClusterMapReply, place: &pb::GroupPlace) -> bool {
    !place.alive && Health::fresh(Time(place.last_seen), Time(map.now))
}

/// Formats a store's name for messages, as in `shard store 0x… on host c`.
pub(crate) fn name(id: StoreId, row: &pb::StoreRow) -> String {
    format!("{} store {id} on host {}", kind_name(row.kind()), row.host)
}
