//! Child processes and their ports.

use std::io::{BufRead, BufReader};
use std::ops::{Deref, DerefMut};
use std::process::{Child, Command, ExitStatus};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// A child process, killed when this is dropped.
pub struct Process(Child);

impl Process {
    /// Starts a program.
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
        if signal == Signal::STOP {
            // Other threads run on until the kernel has stopped them all.
            let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(Pid::from_child(&self.0)), stopped).unwrap();
        }
    }

    /// Waits until the process exits.
    #[track_caller]
    pub fn exit_status(&mut self) -> ExitStatus {
        crate::eventually_blocking("the process exits", || self.0.try_wait().unwrap())
    }

    /// The first line of the piped standard output; empty if the process exits without one.
    pub fn first_line(&mut self) -> String {
        // A larger buffer would consume later lines.
        let output = BufReader::with_capacity(1, self.0.stdout.as_mut().unwrap());
        output.lines().next().transpose().unwrap().unwrap_or_default()
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Fails if the process has exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A command that runs the ignored test `child_process` of a module, which the caller names with `module_path!()`.
pub fn child_process(module: &str) -> Command {
    let path = format!("{module}::child_process");
    let (_crate, test) = path.split_once("::").unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--ignored", "--nocapture", "--test-threads=1"]);
    command
}

/// A loopback port that no other process gets until this one exits. Connections are refused until a server listens.
pub fn free_port() -> u16 {
    std::mem::ManuallyDrop::new(cairn_net::HeldPort::hold(0).unwrap()).port()
}
