//! The current load of a cluster, summed by host, by user and in total.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use eggs_client::{Activity, Client, Load};

use crate::Result;

/// The load of the clients that report their activity. Each list is sorted by request rate, highest first.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Top {
    pub total: Load,
    /// The load summed by the host that the clients run on.
    pub hosts: Vec<(String, Load)>,
    /// The load summed by user. Empty in an open cluster, which does not distinguish users.
    pub users: Vec<(String, Load)>,
    /// The load of each mount and program.
    pub clients: Vec<Activity>,
}

impl Top {
    /// Fetches the current activity from the registry. In a closed cluster only admins may do this.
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
