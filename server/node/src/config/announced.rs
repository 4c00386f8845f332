//! Decides at which addresses a node tells clients and other nodes to reach it.
//!
//! A node never announces an unspecified address such as `0.0.0.0`, because each receiver would connect to its own machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::Config;

/// The addresses that a node announces, which follow from its settings and the addresses that its ports are bound to.
#[derive(Clone, Copy, Debug)]
pub struct AnnouncedAddresses<'a> {
    /// The node's settings.
    pub config: &'a Config,
    /// The address that the port for clients is bound to.
    pub bound_client: SocketAddr,
    /// The address that the port for peers is bound to.
    pub bound_peer: SocketAddr,
}

impl AnnouncedAddresses<'_> {
    /// Returns the address for clients.
    #[must_use]
    pub fn client(&self) -> String {
        self.of(self.bound_client)
    }

    /// Returns the address for other nodes.
    #[must_use]
    pub fn peer(&self) -> String {
        self.own_entry().map_or_else(|| self.of(self.bound_peer), |PeerEntry { host, port }| format!("{host}:{port}"))
    }

    /// Returns the address of a further port. One on the loopback address is only for this machine, whatever its name is.
    #[must_use]
    pub fn other(&self, bound: SocketAddr) -> String {
        if bound.ip().is_loopback() { bound.to_string() } else { self.of(bound) }
    }

    /// Whether the node does not know where others reach it. It then announces the loopback address, which works on one machine.
    #[must_use]
    pub fn lacks_host(&self) -> bool {
        let listens_on_all = is_unspecified(self.bound_client.ip()) || is_unspecified(self.bound_peer.ip());
        listens_on_all && self.host().is_none()
    }

    fn of(&self, bound: SocketAddr) -> String {
        if self.advertised().is_none() && !is_unspecified(bound.ip()) {
            return bound.to_string();
        }
        let loopback: IpAddr = if bound.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        let host = self.host().unwrap_or_else(|| loopback.to_string());
        match host.parse() {
            // This puts an IPv6 address into brackets.
            Ok(ip) => SocketAddr::new(ip, bound.port()).to_string(),
            Err(_) => format!("{host}:{}", bound.port()),
        }
    }

    /// Returns the host for a port that listens on all addresses.
    fn host(&self) -> Option<String> {
        let public = |bound: SocketAddr| {
            let ip = Some(bound.ip()).filter(|ip| !is_unspecified(*ip) && !ip.is_loopback());
            ip.map(|ip| ip.to_string())
        };
        let advertised = self.advertised().map(str::to_owned);
        let in_peers = self.own_entry().map(|entry| entry.host.to_owned());
        // Clients may use another network than the nodes, so their address comes before those of the peers.
        advertised.or(public(self.bound_client)).or(in_peers).or(public(self.bound_peer))
    }

    fn advertised(&self) -> Option<&str> {
        self.config.advertise.as_deref().filter(|host| names_a_machine(host))
    }

    /// Returns the host and the port of this node in `node.peers`.
    fn own_entry(&self) -> Option<PeerEntry<'_>> {
        let entry = self.config.peers.get(&self.config.node_id)?;
        let (host, port) = entry.rsplit_once(':')?;
        names_a_machine(host).then_some(PeerEntry { host, port })
    }
}

/// An address in `node.peers`.
struct PeerEntry<'a> {
    host: &'a str,
    port: &'a str,
}

fn is_unspecified(ip: IpAddr) -> bool {
    ip.to_canonical().is_unspecified()
}

fn names_a_machine(host: &str) -> bool {
    // A resolver also reads `0` and `0.0` as the unspecified address.
    let is_zero = host.bytes().all(|b| b"0.".contains(&b));
    !is_zero && !host.trim_matches(['[', ']']).parse().is_ok_and(is_unspecified)
}

#[cfg(test)]
mod tests {
    use super::super::ConfigLayers;
    use super::*;

    #[test]
    fn no_port_announces_an_unspecified_address() {
        // The IPs of the ports for clients, peers and HTTP; the settings; the announced hosts; whether the node lacks one.
        for (bound, settings, hosts, lacks_host) in [
            ("127.0.0.1 127.0.0.1 127.0.0.1", "", "127.0.0.1 127.0.0.1 127.0.0.1", false),
            ("127.0.0.1 127.0.0.1 0.0.0.0", "", "127.0.0.1 127.0.0.1 127.0.0.1", false),
            ("127.0.0.1 127.0.0.1 127.0.0.1", "listen.advertise = 'a'", "a a 127.0.0.1", false),
            ("0.0.0.0 0.0.0.0 0.0.0.0", "listen.advertise = 'a'\nnode.peers = '1=p:2'", "a p a", false),
            ("0.0.0.0 0.0.0.0 [::]", "node.peers = '1=p:2,2=q:2'", "p p p", false),
            ("[::] [::] [::]", "node.peers = '1=[fd00::1]:2'", "[fd00::1] [fd00::1] [fd00::1]", false),
            ("[::] [::] [::]", "listen.advertise = 'fd00::1'", "[fd00::1] [fd00::1] [fd00::1]", false),
            ("0.0.0.0 10.0.0.1 0.0.0.0", "", "10.0.0.1 10.0.0.1 10.0.0.1", false),
            ("10.0.0.1 0.0.0.0 0.0.0.0", "node.peers = '1=p:2'", "10.0.0.1 p 10.0.0.1", false),
            ("0.0.0.0 127.0.0.1 0.0.0.0", "", "127.0.0.1 127.0.0.1 127.0.0.1", true),
            ("0.0.0.0 0.0.0.0 0.0.0.0", "listen.advertise = '0'", "127.0.0.1 127.0.0.1 127.0.0.1", true),
            ("127.0.0.1 [::] [::]", "", "127.0.0.1 [::1] [::1]", true),
            ("[::] [::] [::]", "listen.advertise = '[::]'\nnode.peers = '1=0.0.0.0:2'", "[::1] [::1] [::1]", true),
        ] {
            let mut layers = ConfigLayers::defaults();
            layers.add_toml(settings, "f").unwrap();
            let config = Config::without_data(&layers).unwrap();
            let with_ports = |hosts: &str| Vec::from_iter(hosts.split(' ').zip(1..).map(|(h, p)| format!("{h}:{p}")));
            let bound: Vec<SocketAddr> = with_ports(bound).iter().map(|addr| addr.parse().unwrap()).collect();
            let own = AnnouncedAddresses { config: &config, bound_client: bound[0], bound_peer: bound[1] };
            assert_eq!(vec![own.client(), own.peer(), own.other(bound[2])], with_ports(hosts), "{bound:?} {settings}");
            assert_eq!(own.lacks_host(), lacks_host, "{bound:?} {settings}");
        }
    }
}
