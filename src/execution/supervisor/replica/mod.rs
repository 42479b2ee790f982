//! Connects the peer to the program of a service's replica, which listens on its own machine's loopback address.
//!
//! The guard picks the port. A local peer connects to it directly. On Slurm and Kubernetes the peer may be unable to
//! reach the node, so the guard's forwarder opens [`tunnel`]s to the peer and makes that connection on its behalf.

pub mod port;
pub mod tunnel;

use std::time::Duration;

use tokio::net::TcpStream;
use tokio_util::either::Either;

/// The variable that tells a replica's program where to listen.
pub const PORT_VARIABLE: &str = "PORT";
/// The longest time for connecting to a program. It lets a forwarder find a peer that has restarted.
const CONNECT_TIME: Duration = Duration::from_secs(5);

/// A connection to a replica's program. A clean end of the stream means that the program has closed it.
pub type Stream = Either<TcpStream, Box<tunnel::Tunnel>>;
