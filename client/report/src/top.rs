//! The load of a cluster right now, summed by host, by user and in all.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use eggs_client::{Activity, Client, Load};

use crate::Result;

/// What the clients do that report their activity. In each list, the most requests come first.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Top {
    pub total: Load,
    /// By the hosts that the clients run on.
    pub hosts: Vec<(String, Load)>,
    /// Empty in an open cluster, which does not tell users apart.
    pub users: Vec<(String, Load)>,
    /// Each mount and program.
    pub clients: Vec<Activity>,
}

impl Top {
    /// Asks the registry. A closed cluster answers only admins.
    pub async fn read(client: &Client) -> Result<Top> {
        let mut clients = client.activity().await?;
        clients.sort_by(|a, b| busiest_first(&a.load, &b.load));
        Ok(Top {
            total: clients.iter().map(|client| client.load).sum(),
            hosts: sums(&clients, |client| Some(&client.host)),
            users: sums(&clients, |client| client.user.as_ref()),
            clients,
        })
    }
}

fn sums(clients: &[Activity], key: fn(&Activity) -> Option<&String>) -> Vec<(String, Load)> {
    let mut groups = BTreeMap::<&String, Vec<Load>>::new();
    for (key, load) in clients.iter().filter_map(|client| Some((key(client)?, client.load))) {
        groups.entry(key).or_default().push(load);
    }
    let mut sums: Vec<_> =
        groups.into_iter().map(|(key, loads)| (key.clone(), loads.into_iter().sum())).collect();
    sums.sort_by(|(_, a), (_, b)| busiest_first(a, b));
    sums
}

fn busiest_first(a: &Load, b: &Load) -> Ordering {
    let requests = |load: &Load| load.metadata_requests + load.block_requests;
    requests(b).total_cmp(&requests(a))
}
