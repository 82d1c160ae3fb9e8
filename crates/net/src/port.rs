//! Reserves loopback ports for processes that stop and start again.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A loopback port that the operating system assigns to no other process while this exists.
///
/// The process that uses the port can listen, stop and listen again. In between, connections are refused as usual. On
/// Linux, a socket that is bound but doesn't listen achieves this: the port isn't picked as a free port, and binding
/// needs `SO_REUSEADDR`, which tokio, hyper and Go set. Other systems would reject such a listener, so there the port
/// was only free when chosen.
#[derive(Debug)]
pub struct HeldPort {
    address: SocketAddr,
    _socket: Option<TcpSocket>,
}

impl HeldPort {
    /// Reserves `port`, or any free port for 0.
    ///
    /// # Errors
    /// A process already listens on the port, or no port is free.
    pub fn hold(port: u16) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
        Ok(Self {
            address: socket.local_addr()?,
            _socket: cfg!(target_os = "linux").then_some(socket),
        })
    }

    /// The port number.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// The address with this port.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};

    use super::HeldPort;

    #[test]
    fn held_port_can_be_reused_and_is_assigned_to_no_one_else() {
        let held = HeldPort::hold(0).unwrap();
        for _ in 0..2 {
            assert!(TcpStream::connect(held.address()).is_err(), "no listener yet");
            let listener = TcpListener::bind(held.address()).unwrap();
            assert!(TcpStream::connect(held.address()).is_ok());
            assert!(HeldPort::hold(held.port()).is_err(), "the port is in use");
            drop(listener);
        }
        if cfg!(target_os = "linux") {
            let others: Vec<_> = (0..200).map(|_| HeldPort::hold(0).unwrap()).collect();
            let ports: BTreeSet<u16> = others.iter().chain([&held]).map(HeldPort::port).collect();
            assert_eq!(ports.len(), 201);
        }
    }
}
