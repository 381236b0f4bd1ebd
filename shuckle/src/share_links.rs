//! Reads share links. The leader confirms its leadership first, because a deposed leader may not know what
//! was revoked.

use eggs_consensus::Views;
use eggs_proto::access::{Caller, Role};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::{Time, pass, pb};
use eggs_shuckle_core::share_links;

use crate::registry::Registry;
use crate::service::GROUP;

impl Registry {
    /// Returns the links of `user`, plus the links in directories that the caller administers. `user` is the
    /// caller, or empty for all users.
    pub(crate) async fn managed_share_links(&self, user: &str, caller: &Caller) -> Result<Answer, pb::Error> {
        if user.is_empty() || !caller.has_grant(Role::Admin) {
            return self.list_share_links(pb::ListShareLinks { user: user.to_owned() }).await;
        }
        let mut answer = self.list_share_links(pb::ListShareLinks::default()).await?;
        if let Answer::ShareLinks(all) = &mut answer {
            let directories = all.links.iter().filter(|link| link.user != user).map(|link| link.directory);
            let areas = self.areas_of_directories(directories.collect()).await?;
            let is_admin_of =
                |directory| areas.get(&directory).is_some_and(|areas| caller.role_in(areas) >= Role::Admin);
            all.links.retain(|link| link.user == user || is_admin_of(link.directory));
        }
        Ok(answer)
    }

    /// Lets the admin of a directory revoke a link to it, regardless of who created the link.
    pub(crate) async fn name_maker(
        &self,
        op: &mut pb::RemoveShareLink,
        caller: &Caller,
    ) -> Result<(), pb::Error> {
        if let Answer::ShareLinks(managed) = self.managed_share_links(&op.user, caller).await?
            && let Some(link) = managed.links.into_iter().find(|link| link.id == op.id)
        {
            op.user = link.user;
        }
        Ok(())
    }

    async fn list_share_links(&self, op: pb::ListShareLinks) -> Result<Answer, pb::Error> {
        let now = self.inner.shell.consensus.with_clock(|clock| clock.date());
        let read =
            move |views: &Views<'_>, _: Time| views.get(GROUP).map(|view| share_links::list(view, &op, now));
        self.as_leader(self.inner.shell.consensus.read(vec![GROUP], read)).await
    }

    pub(crate) async fn open_share_link(&self, op: pb::OpenShareLink) -> Result<Answer, pb::Error> {
        let key = pass::key(&self.inner.secret.to_array());
        let epoch = self.inner.secret.gate().access().epoch;
        let now = self.inner.shell.consensus.with_clock(|clock| clock.date());
        let read = move |views: &Views<'_>, _: Time| {
            views.get(GROUP).map(|view| share_links::open(view, &op, now, &key, epoch))
        };
        self.as_leader(self.inner.shell.consensus.read(vec![GROUP], read)).await
    }
}
