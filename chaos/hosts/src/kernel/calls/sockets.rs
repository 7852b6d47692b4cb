//! The system calls on simulated descriptors. Sockets are non-blocking TCP over IPv4, and ignore every option but
//! `TCP_KEEPIDLE`.

use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc::*;

use super::{Call, CallError, CallResult, Reply, SUCCESS};
use crate::kernel::descriptors::{EpollId, Interest, Object};
use crate::kernel::network::SocketId;
use crate::kernel::scheduler::WaitQueue;
use crate::kernel::{Kernel, round_up};

impl Call {
    fn read_address(&self) -> io::Result<SocketAddrV4> {
        let [_, _, high, low, ip @ ..] = self.tracee.read_array::<8>(self.args[1])?;
        Ok(SocketAddrV4::new(ip.into(), u16::from_be_bytes([high, low])))
    }

    fn write_address(&self, address: SocketAddrV4) -> io::Result<()> {
        let (family, port) = ((AF_INET as u16).to_le_bytes(), address.port().to_be_bytes());
        let bytes = [&family[..], &port, &address.ip().octets(), &[0; 8]].concat();
        self.tracee.write(self.args[1], &bytes)?;
        self.tracee.write(self.args[2], &(bytes.len() as u32).to_le_bytes())
    }
}

impl Kernel {
    fn open(&mut self, call: &Call, object: Object) -> CallResult {
        Ok(Reply::Return(self.descriptors.open(call.process, object).into()))
    }

    pub(super) fn create_object(&mut self, call: &Call) -> CallResult {
        let host = self.processes[call.process.0].program.host;
        let [family, kind, _, pair_address, ..] = call.args;
        let object = match call.number {
            SYS_epoll_create1 => self.descriptors.new_epoll(),
            SYS_eventfd2 => self.descriptors.new_waker(),
            SYS_socket if family as i32 != AF_INET => return Err(Errno::EAFNOSUPPORT.into()),
            SYS_socket if kind as i32 & !SOCK_CLOEXEC == SOCK_DGRAM => Object::PortLock,
            _ if kind as i32 & !(SOCK_CLOEXEC | SOCK_NONBLOCK) != SOCK_STREAM => {
                return Err(CallError::Unsupported);
            }
            SYS_socket => Object::Socket(self.network.socket(host)),
            _ => {
                let pair = self.network.socket_pair(host).map(Object::Socket);
                let fds = pair.map(|socket| self.descriptors.open(call.process, socket).to_le_bytes());
                call.tracee.write(pair_address, fds.as_flattened())?;
                return SUCCESS;
            }
        };
        self.open(call, object)
    }

    pub(super) fn object_call(&mut self, call: &Call) -> CallResult {
        match (call.number, self.descriptors.get(call.process, call.fd())?) {
            (SYS_close, _) => {
                self.close(call.process, call.fd());
                SUCCESS
            }
            (SYS_fcntl, object) => match call.args[1] as i32 {
                F_DUPFD_CLOEXEC => self.open(call, object),
                F_GETFD => Ok(Reply::Return(FD_CLOEXEC.into())),
                F_GETFL => Ok(Reply::Return((O_RDWR | O_NONBLOCK).into())),
                _ => Err(CallError::Unsupported),
            },
            (SYS_write, waker @ Object::Waker(_)) => {
                self.notify(waker);
                Ok(Reply::Return(8))
            }
            (SYS_bind, Object::PortLock) => {
                if self.locked_ports.insert(call.read_address()?) {
                    SUCCESS
                } else {
                    Err(Errno::EADDRINUSE.into())
                }
            }
            (SYS_epoll_wait, _) => self.epoll_wait(call, call.args[3] as i32),
            (SYS_epoll_ctl, Object::Epoll(epoll)) => self.epoll_control(call, epoll),
            (_, Object::Socket(socket)) => self.socket_call(call, socket),
            _ => Err(CallError::Unsupported),
        }
    }

    fn epoll_control(&mut self, call: &Call, epoll: EpollId) -> CallResult {
        let (operation, fd) = (call.args[1] as i32, call.args[2] as u32);
        let object = self.descriptors.get(call.process, fd).map_err(|_| CallError::Unsupported)?;
        self.descriptors.unwatch(object, |interest| (interest.epoll, interest.fd) == (epoll, fd));
        if operation != EPOLL_CTL_DEL {
            let [a, b, c, d, token @ ..] = call.tracee.read_array::<12>(call.args[3])?;
            let (events, token) = (i32::from_le_bytes([a, b, c, d]), u64::from_le_bytes(token));
            if events & EPOLLET == 0 {
                return Err(CallError::Unsupported);
            }
            self.descriptors.watch(object, Interest { epoll, fd, events, token });
            self.notify(object);
        }
        SUCCESS
    }

    /// A negative timeout never expires.
    pub(super) fn epoll_wait(&mut self, call: &Call, timeout_millis: i32) -> CallResult {
        let Object::Epoll(epoll) = self.descriptors.get(call.process, call.fd())? else {
            return Err(Errno::EINVAL.into());
        };
        let ready = self.descriptors.poll(epoll, call.args[2] as u32 as usize, |object| match object {
            Object::Socket(socket) => self.network.readiness(socket),
            _ => EPOLLIN,
        });
        if ready.is_empty() && timeout_millis != 0 {
            let deadline = u64::try_from(timeout_millis)
                .ok()
                .map(|millis| round_up(self.now + Duration::from_millis(millis), self.simulation.resolution));
            return Ok(Reply::Block(Some(WaitQueue::Epoll(epoll)), deadline));
        }
        let bytes = ready
            .iter()
            .flat_map(|(events, token)| events.to_le_bytes().into_iter().chain(token.to_le_bytes()));
        call.tracee.write(call.args[1], &bytes.collect::<Vec<_>>())?;
        Ok(Reply::Return(ready.len() as i64))
    }

    fn socket_call(&mut self, call: &Call, socket: SocketId) -> CallResult {
        let [_, second, third, fourth, ..] = call.args;
        match call.number {
            SYS_write | SYS_writev | SYS_sendto => {
                let bytes = call.written_bytes()?;
                self.trace_hash.update(&bytes);
                return Ok(Reply::Return(self.network.send(socket, &bytes, self.now)? as i64));
            }
            SYS_read | SYS_recvfrom => {
                let is_peek = call.number == SYS_recvfrom && fourth as i32 & MSG_PEEK != 0;
                return call.return_bytes(second, &self.network.receive(socket, third as usize, is_peek)?);
            }
            SYS_accept4 => {
                let connection = self.network.accept(socket)?;
                call.write_address(self.network.peer_address(connection)?)?;
                return self.open(call, Object::Socket(connection));
            }
            SYS_connect => {
                self.network.connect(socket, call.read_address()?, self.now);
                return Err(Errno::EINPROGRESS.into());
            }
            SYS_bind => self.network.bind(socket, call.read_address()?)?,
            SYS_listen => self.network.listen(socket),
            SYS_shutdown if second as i32 == SHUT_WR => self.network.shut_down_writes(socket, self.now),
            SYS_getsockname => call.write_address(self.network.address(socket))?,
            SYS_getpeername => call.write_address(self.network.peer_address(socket)?)?,
            SYS_getsockopt if (second as i32, third as i32) == (SOL_SOCKET, SO_ERROR) => {
                call.tracee.write(
                    fourth,
                    &self.network.error(socket).map_or(0, |errno| errno as i32).to_le_bytes(),
                )?;
            }
            SYS_getsockopt => return Err(Errno::ENOPROTOOPT.into()),
            SYS_setsockopt if (second as i32, third as i32) == (IPPROTO_TCP, TCP_KEEPIDLE) => {
                let seconds = u32::from_le_bytes(call.tracee.read_array::<4>(fourth)?);
                self.network.keep_alive(socket, Duration::from_secs(seconds.into()));
            }
            SYS_setsockopt => {}
            SYS_ioctl if second == FIONBIO => {}
            _ => return Err(CallError::Unsupported),
        }
        SUCCESS
    }
}
