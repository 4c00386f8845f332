//! The hosts on the command line of `init`, and the addresses that follow from them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const DEFAULT_PORT: u16 = 7400;
/// A node's ports follow each other: for clients, for peers, and for HTTP.
const PORTS_PER_NODE: u16 = 3;
/// Only root may listen on a lower port, and a node does not run as root.
const PORT_MIN: u16 = 1024;
const PORT_MAX: u16 = u16::MAX - (PORTS_PER_NODE - 1);

/// Where others reach a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeHost {
    /// A host name in lower case, or an IP without brackets.
    pub(super) name: String,
    /// The port for clients.
    pub(super) port: u16,
}

impl NodeHost {
    /// Parses `HOST` or `HOST:PORT`. An IPv6 address needs brackets before a port.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let text = text.trim();
        if text.contains('/') {
            return Err("expected HOST or HOST:PORT, not a URL or a path");
        }
        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) if !text.ends_with(']') && text.parse::<Ipv6Addr>().is_err() => {
                (name, parse_port(port)?)
            }
            _ => (text, DEFAULT_PORT),
        };
        let bare = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name);
        let name = match bare.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => {
                return Err("no node can be reached at this address; give the name or the IP of its machine");
            }
            Ok(ip) => ip.to_string(),
            Err(_) if is_host_name(name) => name.trim_end_matches('.').to_ascii_lowercase(),
            Err(_) => return Err("expected a host name or an IP, such as db1.example.com, 10.0.0.1 or [fd00::1]:7400"),
        };
        Ok(Self { name, port })
    }

    /// The IP of this host, if that is known without a name server.
    fn ip(&self) -> Option<IpAddr> {
        if self.name == "localhost" { Some(Ipv4Addr::LOCALHOST.into()) } else { self.name.parse().ok() }
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// The host as it is written before a port.
    pub(super) fn before_port(&self) -> String {
        if self.name.contains(':') { format!("[{}]", self.name) } else { self.name.clone() }
    }

    pub(super) fn client(&self) -> String {
        format!("{}:{}", self.before_port(), self.port)
    }

    pub(super) fn peer(&self) -> String {
        format!("{}:{}", self.before_port(), self.port + 1)
    }

    pub(super) fn http(&self) -> String {
        format!("{}:{}", self.before_port(), self.port + 2)
    }

    /// The addresses on which the node listens for clients, for peers and for HTTP.
    pub(super) fn listen(&self) -> [SocketAddr; 3] {
        // In a cloud, a machine's public IP belongs to none of its interfaces.
        let ip = match self.ip() {
            Some(ip) if ip.is_loopback() => ip,
            Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        [0, 1, 2].map(|offset| SocketAddr::new(ip, self.port + offset))
    }

    /// Whether both hosts have the same name or IP.
    pub(super) fn is_same_address(&self, other: &Self) -> bool {
        self.name == other.name || self.ip().is_some() && self.ip() == other.ip()
    }

    pub(super) fn shares_a_port_with(&self, other: &Self) -> bool {
        self.is_same_address(other) && self.port.abs_diff(other.port) < PORTS_PER_NODE
    }
}

impl fmt::Display for NodeHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.port == DEFAULT_PORT { f.write_str(&self.name) } else { f.write_str(&self.client()) }
    }
}

fn parse_port(text: &str) -> Result<u16, &'static str> {
    let port = text.parse().ok().filter(|port| (PORT_MIN..=PORT_MAX).contains(port));
    port.ok_or("the port must be 1024 to 65533, because a node runs without root, and also uses the next two ports")
}

fn is_host_name(text: &str) -> bool {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        let has_valid_letters = label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
        (1..=63).contains(&label.len()) && has_valid_letters && !label.starts_with('-') && !label.ends_with('-')
    };
    // A name that ends in a number is a mistyped IP.
    let ends_in_number = text.rsplit('.').next().is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit()));
    text.len() <= 253 && text.split('.').all(is_label) && !ends_in_number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_ips_give_the_addresses_of_a_node() {
        for (text, peer, http) in [
            ("DB1.example.com.", "db1.example.com:7401", "0.0.0.0:7402"),
            ("10.0.0.1:8000", "10.0.0.1:8001", "0.0.0.0:8002"),
            ("localhost:7410", "localhost:7411", "127.0.0.1:7412"),
            ("127.0.0.2", "127.0.0.2:7401", "127.0.0.2:7402"),
            ("fd00:0::1", "[fd00::1]:7401", "[::]:7402"),
            ("[fd00::1]", "[fd00::1]:7401", "[::]:7402"),
            ("[::1]:65533", "[::1]:65534", "[::1]:65535"),
        ] {
            let host = NodeHost::parse(text).unwrap();
            assert_eq!((host.peer().as_str(), host.listen()[2].to_string().as_str()), (peer, http), "{text}");
        }
    }

    #[test]
    fn other_texts_are_refused() {
        let names = ["", ":7400", "a b", "a..b", "-a", "[db1]", "me@db1", "10.0.0.256", "7400", "https://db1"];
        let addresses = ["0.0.0.0", "::", "[::]:7400", "db1:", "db1:0", "db1:80", "db1:65534", "db1:7400:7401"];
        for text in names.into_iter().chain(addresses) {
            assert!(NodeHost::parse(text).is_err(), "{text}");
        }
    }
}
