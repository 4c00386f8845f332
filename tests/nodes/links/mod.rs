//! Tests of linked clusters.

mod commands;
mod comparing;
mod conflicts;
mod following;
mod forgetting;
mod joining;
mod lines;

use std::collections::BTreeMap;

use mainstay_client::{Client, Scan, Tls};
use mainstay_proto::v1::links_client::LinksClient;
use mainstay_proto::v1::{self, ErrorDetail};
use prost::Message;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Response, Status};

use crate::support::proxy::{Fault, Proxy};
use crate::support::{Cluster, Scratch, TestNode, until};

type Data = BTreeMap<String, String>;

/// A cluster that other clusters can reach through proxies.
struct Region {
    name: &'static str,
    cluster: Cluster,
    client: Client,
    proxies: Vec<Proxy>,
    scratch: Scratch,
}

impl Region {
    async fn single(name: &'static str) -> Self {
        Self::start(name, |scratch| Cluster::new(scratch, 1, "quorum", &[])).await
    }

    async fn start(name: &'static str, create: impl FnOnce(&Scratch) -> Cluster) -> Self {
        let scratch = Scratch::new();
        let mut cluster = create(&scratch);
        cluster.start();
        let proxies = cluster.nodes.iter().map(|node| Proxy::start(&node.client)).collect();
        Self { name, client: cluster.client(), cluster, proxies, scratch }
    }

    fn node(&mut self) -> &mut TestNode {
        &mut self.cluster.nodes[0]
    }

    fn channel(&self, address: &str) -> Channel {
        let Some(certificate) = &self.cluster.certificate else {
            return Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        };
        let read = |path| std::fs::read(path).unwrap();
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read(certificate.with_file_name("ca.crt"))))
            .identity(Identity::from_pem(read(certificate.clone()), read(certificate.with_extension("key"))))
            .domain_name(Tls::NODE_NAME);
        Endpoint::from_shared(format!("https://{address}")).unwrap().tls_config(tls).unwrap().connect_lazy()
    }

    /// Makes a call at the primary, again and again while it is not executed. Returns the message of a refusal.
    async fn call<T: std::fmt::Debug>(
        &self,
        call: impl AsyncFn(LinksClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, String> {
        let attempt = async || {
            let primary = self.cluster.primary().await.primary_addr;
            call(LinksClient::new(self.channel(&primary))).await
        };
        let is_final = |status: &Status| ErrorDetail::decode(status.details()).unwrap().class == "never_retry";
        let answer = until("an answer", attempt, |answer| answer.as_ref().err().is_none_or(is_final)).await;
        answer.map(Response::into_inner).map_err(|status| status.message().to_owned())
    }

    fn addresses(&self) -> Vec<String> {
        self.proxies.iter().map(|proxy| proxy.addr.clone()).collect()
    }

    async fn invite(&self) -> v1::Invitation {
        let request = v1::InviteRequest { name: self.name.into(), addresses: self.addresses(), insecure: false };
        self.call(async |mut links| links.invite(request.clone()).await).await.unwrap()
    }

    async fn join(&self, invitation: &v1::Invitation, replace: bool) -> Result<v1::JoinLinkResponse, String> {
        let invitation = Some(invitation.clone());
        let request = v1::JoinLinkRequest {
            invitation,
            name: self.name.into(),
            addresses: self.addresses(),
            replace,
            insecure: false,
        };
        self.call(async |mut links| links.join(request.clone()).await).await
    }

    async fn list(&self) -> v1::ListLinksResponse {
        self.call(async |mut links| links.list_links(v1::ListLinksRequest {}).await).await.unwrap()
    }

    /// Returns the running or last comparison of the only link.
    async fn comparison(&self) -> v1::LinkComparison {
        self.list().await.links[0].comparison.unwrap_or_default()
    }

    /// Compares all keys with another cluster. Returns the number of differences.
    async fn compare(&self, other: &Region) -> u64 {
        let request = v1::CompareLinkRequest { name: other.name.into() };
        let finished = async || {
            let links = self.list().await.links;
            let comparison = links.iter().find(|l| l.cluster.as_ref().unwrap().name == other.name).unwrap().comparison;
            // A failover forgets the request.
            if comparison.is_none() {
                self.call(async |mut links| links.compare_link(request.clone()).await).await.unwrap();
            }
            comparison.filter(|c| c.finished)
        };
        self.call(async |mut links| links.compare_link(request.clone()).await).await.unwrap();
        until("the comparison", finished, Option::is_some).await.unwrap().differences
    }

    async fn conflicts(&self) -> Vec<v1::Conflict> {
        let list = async |mut links: LinksClient<_>| links.list_conflicts(v1::ListConflictsRequest::default()).await;
        self.call(list).await.unwrap().conflicts
    }

    /// Returns the keys and the values that lost a conflict.
    async fn lost(&self) -> Vec<(String, String)> {
        let mut lost: Vec<_> = self.conflicts().await.iter().map(|c| (text(&c.key), text(&c.lost))).collect();
        lost.sort();
        lost
    }

    async fn data(&self) -> Result<Data, mainstay_client::Error> {
        let mut entries = self.client.scan(Scan::all()).await?;
        let mut data = Data::new();
        while let Some(entry) = entries.next().await? {
            data.insert(text(&entry.key), text(&entry.value));
        }
        Ok(data)
    }

    /// Waits until the cluster has exactly these keys and values.
    async fn has(&self, expected: &Data) {
        let differences = async || {
            let found = self.data().await.map_err(|e| e.to_string())?;
            let differing = expected.keys().chain(found.keys()).filter(|key| expected.get(*key) != found.get(*key));
            let short = |value: Option<&String>| value.map(|value| value.chars().take(20).collect::<String>());
            Ok(differing.take(5).map(|key| (key.clone(), short(expected.get(key)), short(found.get(key)))).collect())
        };
        let what = format!("the data of {} (key, expected, found)", self.name);
        until(&what, differences, |found: &Result<Vec<_>, String>| found.as_ref().is_ok_and(Vec::is_empty))
            .await
            .unwrap();
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn data(entries: &[(&str, &str)]) -> Data {
    entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Links two clusters, and waits until both follow.
async fn link(inviter: &Region, joiner: &Region) {
    joiner.join(&inviter.invite().await, false).await.unwrap();
    settle(&[inviter, joiner]).await;
}

/// Waits until each cluster knows that the others have all its changes, and has removed its tombstones.
async fn settle(regions: &[&Region]) {
    let has_all = |link: &v1::LinkStatus| link.state == "following" && link.rpo_records == Some(0);
    let ask = || futures::future::join_all(regions.iter().map(|region| region.list()));
    // A cluster that was asked first may have got changes from another one since.
    for _ in 0..2 {
        until("the links", ask, |all| all.iter().all(|list| list.markers == 0 && list.links.iter().all(has_all))).await;
    }
}

/// Keeps other clusters from reading from these ones.
async fn cut(regions: &[&Region]) {
    regions.iter().flat_map(|region| &region.proxies).for_each(|proxy| proxy.set(Fault::Reset));
    for region in regions {
        until("the cut", || region.list(), |list| list.links.iter().all(|link| !link.is_read)).await;
    }
}

fn reconnect(regions: &[&Region]) {
    regions.iter().flat_map(|region| &region.proxies).for_each(|proxy| proxy.set(Fault::None));
}
