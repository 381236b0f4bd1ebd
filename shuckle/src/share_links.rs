//! Reads share links. The leader asks the others whether it still leads: one that was replaced may not know what was revoked.

use eggs_consensus::Views;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::{Time, pass, pb};
use eggs_shuckle_core::share_links;

use crate::registry::Registry;
use crate::service::GROUP;

impl Registry {
    pub(crate) async fn list_share_links(&self, op: pb::ListShareLinks) -> Result<Answer, pb::Error> {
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
