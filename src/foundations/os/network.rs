//! Name look-ups and this machine's own IP addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use starling_base::address::Address;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The most IP addresses of one name that are used.
pub const RECORDS_MAX: usize = 16;
/// The head start that each of several addresses gets before the next one is tried, as in RFC 8305.
pub const STAGGER: Duration = Duration::from_millis(250);
/// Longer than the 5 s after which the system's resolver turns to its second name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(7);
/// A look-up at start-up is repeated for this many seconds, because DNS may come up after the peer does.
const RETRY_SECONDS: u32 = 10;

fn lookup_blocking(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let mut found = Vec::new();
    for socket in (address.host(), address.port().unwrap_or(0)).to_socket_addrs()? {
        if found.len() < RECORDS_MAX && !found.contains(&socket) {
            found.push(socket);
        }
    }
    if found.is_empty() { Err(io::Error::other("the name has no IP address")) } else { Ok(found) }
}

/// Returns the address's A and AAAA records, of which there is at least one.
pub async fn lookup(address: &Address) -> io::Result<Vec<SocketAddr>> {
    if let Some(socket) = address.socket() {
        return Ok(vec![socket]);
    }
    let address = address.clone();
    let found = tokio::task::spawn_blocking(move || lookup_blocking(&address));
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "the name server did not answer");
    tokio::time::timeout(LOOKUP_TIMEOUT, found).await.map_err(late)??
}

/// Blocks until a look-up succeeds, or until it has failed for about ten seconds.
#[allow(clippy::disallowed_methods, reason = "bounds a wait for the name server")]
pub fn lookup_with_retries(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let begun = std::time::Instant::now();
    loop {
        match lookup_blocking(address) {
            Err(_) if begun.elapsed().as_secs() < RETRY_SECONDS.into() => {
                std::thread::sleep(Duration::from_secs(1));
            }
            done => return done,
        }
    }
}

/// Resolves an address to listen on. Of a name's records it takes one that this machine has, preferring IPv4.
pub fn listen_address(address: &Address) -> Result<SocketAddr, String> {
    if let Some(socket) = address.socket() {
        return Ok(socket);
    }
    let host = address.host();
    let mut found = lookup_with_retries(address).map_err(|e| format!("cannot resolve {host}: {e}"))?;
    found.sort_by_key(SocketAddr::is_ipv6);
    let own = found.into_iter().find(|socket| UdpSocket::bind(any_port(*socket)).is_ok());
    own.ok_or_else(|| format!("{host} does not resolve to an IP address of this machine"))
}

fn any_port(mut socket: SocketAddr) -> SocketAddr {
    socket.set_port(0);
    socket
}

/// Connects to whichever of the address's records answers first. The caller sets the time limit.
pub async fn connect_tcp(address: &Address) -> io::Result<TcpStream> {
    connect_any(lookup(address).await?).await
}

async fn connect_any(sockets: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    for (turn, socket) in (0..).zip(sockets) {
        attempts.spawn(async move {
            tokio::time::sleep(STAGGER * turn).await;
            TcpStream::connect(socket).await
        });
    }
    let mut failure = io::Error::other("the name has no IP address");
    while let Some(attempt) = attempts.join_next().await {
        match attempt? {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// The IP address from which a socket bound to `listen` would send to `target`. It fails if the socket cannot send
/// there, for example from IPv4 to IPv6 or from loopback to another machine. No packet is sent.
pub fn source_address(listen: SocketAddr, target: SocketAddr) -> io::Result<IpAddr> {
    let dual_stack = listen.ip() == Ipv6Addr::UNSPECIFIED;
    if listen.is_ipv4() != target.is_ipv4() && !dual_stack {
        let (own, other) = if listen.is_ipv4() { ("IPv4", "IPv6") } else { ("IPv6", "IPv4") };
        return Err(io::Error::other(format!("an {own} socket cannot send to an {other} address")));
    }
    let socket = UdpSocket::bind(any_port(listen))?;
    let elsewhere = || io::Error::other("a loopback socket cannot send to another machine");
    if listen.ip().is_loopback() && UdpSocket::bind(any_port(target)).is_err() {
        return Err(elsewhere());
    }
    socket.connect(target)?;
    Ok(socket.local_addr()?.ip().to_canonical())
}

/// This machine's main IPv4 address and main IPv6 address, as far as it has them. The interface of the default route
/// is preferred, so that the bridges of containers are passed over.
pub fn own_addresses() -> Vec<IpAddr> {
    let read = |file: &str| std::fs::read_to_string(format!("/proc/net/{file}")).unwrap_or_default();
    let v4 = main_ipv4(&read("route"), &read("fib_trie")).map(IpAddr::V4);
    v4.into_iter().chain(main_ipv6(&read("ipv6_route"), &read("if_inet6")).map(IpAddr::V6)).collect()
}

fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split_whitespace().collect())
}

fn main_ipv4(routes: &str, trie: &str) -> Option<Ipv4Addr> {
    let number = |hex: &str| u32::from_str_radix(hex, 16).ok().map(u32::from_be);
    let route = |row: Vec<&str>| Some((row.first()?.to_string(), number(row.get(1)?)?, number(row.get(7)?)?));
    let routes: Vec<(String, u32, u32)> = rows(routes).filter_map(route).collect();
    let default = routes.iter().find(|(_, _, mask)| *mask == 0).map(|(interface, ..)| interface);
    let on_default = |ip: &Ipv4Addr| {
        let covers = |network: u32, mask: u32| mask != 0 && ip.to_bits() & mask == network;
        routes.iter().any(|(interface, network, mask)| Some(interface) == default && covers(*network, *mask))
    };
    // The trie has each address on one line, and what kind of address it is on the next.
    let local = trie.lines().zip(trie.lines().skip(1)).filter(|(_, kind)| kind.trim() == "/32 host LOCAL");
    let local = local.filter_map(|(line, _)| line.split_whitespace().last()?.parse::<Ipv4Addr>().ok());
    local.filter(|ip| !ip.is_loopback() && !ip.is_link_local()).min_by_key(|ip| !on_default(ip))
}

fn main_ipv6(routes: &str, addresses: &str) -> Option<Ipv6Addr> {
    const TEMPORARY_OR_DEPRECATED: u32 = 0x21;
    let default = rows(routes).find_map(|row| match row[..] {
        [_, "00", .., interface] if interface != "lo" => Some(interface),
        _ => None,
    });
    let global = rows(addresses).filter_map(|row| {
        let [ip, _, _, "00", flags, interface] = row[..] else { return None };
        let fleeting = u32::from_str_radix(flags, 16).ok()? & TEMPORARY_OR_DEPRECATED != 0;
        Some((Some(interface) != default, fleeting, u128::from_str_radix(ip, 16).ok()?))
    });
    global.min().map(|(_, _, ip)| Ipv6Addr::from_bits(ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn the_main_address_is_on_the_interface_of_the_default_route() {
        let hex = |ip: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(ip));
        let route = |name, network, mask| format!("{name} {} 0 1 0 0 0 {} 0 0 0\n", hex(network), hex(mask));
        let routes = route("eth0", [0; 4], [0; 4])
            + &route("docker0", [172, 17, 0, 0], [255, 255, 0, 0])
            + &route("eth0", [192, 168, 1, 0], [255, 255, 255, 0]);
        let trie = "|-- 127.0.0.1\n /32 host LOCAL\n|-- 172.17.0.1\n /32 host LOCAL\n\
                    |-- 192.168.1.0\n /24 link UNICAST\n|-- 192.168.1.9\n /32 host LOCAL\n";
        assert_eq!(main_ipv4(&routes, trie), Some(Ipv4Addr::new(192, 168, 1, 9)));
        assert_eq!(main_ipv4("", "|-- 127.0.0.1\n /32 host LOCAL\n"), None);
        let addresses = "00000000000000000000000000000001 01 80 10 80 lo\n\
                         fd000000000000000000000000000001 03 40 00 80 docker0\n\
                         fd000000000000000000000000000002 04 40 00 01 eth0\n\
                         fd000000000000000000000000000003 04 40 00 80 eth0\n\
                         fe800000000000000000000000000001 04 40 20 80 eth0\n";
        assert_eq!(main_ipv6("0 00 0 00 0 0 0 0 0 eth0\n", addresses), "fd00::3".parse().ok());
    }

    #[test]
    fn a_socket_sends_only_within_its_family() {
        let source =
            |listen, target| source_address(socket(listen), socket(target)).map_err(|e| e.to_string());
        assert_eq!(source("0.0.0.0:7", "127.0.0.1:9"), Ok(Ipv4Addr::LOCALHOST.into()));
        assert!(source("0.0.0.0:7", "[::1]:9").is_err_and(|why| why.contains("IPv4 socket")));
        assert!(source("[::1]:7", "127.0.0.1:9").is_err_and(|why| why.contains("IPv6 socket")));
    }

    #[tokio::test]
    async fn a_record_that_does_not_answer_is_passed_over() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let live = listener.local_addr().expect("an address");
        let closed = SocketAddr::from(([127, 0, 0, 2], live.port()));
        let stream = connect_any(vec![closed, live]).await.expect("connects");
        assert_eq!(stream.peer_addr().ok(), Some(live));
    }
}
