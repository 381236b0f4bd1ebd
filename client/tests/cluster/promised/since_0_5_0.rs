//! The calls that 0.5.0 added to `Client`, each made once. `cargo xtask api` checks their types; this test
//! checks that they work.

use std::num::NonZeroU16;
use std::time::Duration;

use eggs_client::{Client, ClusterSecret, Options, Policies, Result, Room, ShareOptions, Space, Time};
use eggs_proto::limits::LEVEL_DRIVES;

use super::super::{PATIENCE, World, options};
use super::secret_of;

#[tokio::test(flavor = "multi_thread")]
async fn programs_of_0_5_0_go_on_working() {
    let world = World::start().await;
    let secret = Some(ClusterSecret::new(secret_of(&world)));
    let options = Options { secret, ..options(world.cluster.address()) };
    // Only futures that are `Send` can be spawned.
    let program = tokio::spawn(async move {
        let client = Client::connect(options).await?;
        client.limit_requests(NonZeroU16::MIN);
        let ready =
            client.wait_for(PATIENCE, |map| (map.level >= LEVEL_DRIVES && !map.listening).then_some(()));
        ready.await?.expect("level 5, and a report from every disk");
        dates(&client).await?;
        layouts(&client).await?;
        links(&client).await?;
        client.close().await;
        Result::<()>::Ok(())
    });
    program.await.unwrap().unwrap();
    world.stop().await;
}

/// The clocks of this cluster have never jumped, so its instants and dates are equal.
async fn dates(client: &Client) -> Result<()> {
    let before: Time = client.now();
    assert_eq!(client.date_of(before), before);
    assert_eq!(client.instant_at(before), before);
    assert!(client.lock_date() <= client.date());
    let sure: Time = client.sure_date().await?;
    assert!(sure > before.saturating_sub(Duration::from_secs(60)));
    client.trust_clock().await
}

async fn layouts(client: &Client) -> Result<()> {
    let room: Room = client.room().await?.expect("all disks have reported");
    let space: Space = room.space_for(&Policies::default());
    assert!(space.available <= space.capacity && space.capacity > 0);

    client.set_losses(Some(1)).await?;
    let changed = client.wait_for(PATIENCE, |map| (map.layouts.as_ref()?.losses == Some(1)).then_some(()));
    changed.await?.expect("the new number of losses");
    let policies: Policies = client.with_defaults(Policies::default());
    assert_eq!(policies.span.unwrap().rules.last().unwrap().parity, 1);
    client.set_losses(None).await
}

async fn links(client: &Client) -> Result<()> {
    client.mkdir("/shared", None).await?;
    let link = client.share("/shared", ShareOptions::default().password(true)).await?;
    assert!(link.password.is_some_and(|password| !password.is_empty()));
    Ok(())
}
