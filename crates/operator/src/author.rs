//! Who runs a command that changes the cluster.

use cairn_proto::with_author;
use clap::Args;

/// The option that names the author of a change.
#[derive(Args, Clone, Debug)]
pub struct Author {
    /// Your name in `cairn history` [default: USER@HOST].
    #[arg(long, global = true, value_name = "NAME", env = "CAIRN_AUTHOR")]
    author: Option<String>,
}

impl Author {
    /// The name as the index lists it.
    pub fn name(&self) -> String {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let own = || {
            let user = variable("SUDO_USER")
                .or_else(|| variable("USER"))
                .or_else(|| variable("LOGNAME"));
            let user = user.unwrap_or_else(|| rustix::process::getuid().as_raw().to_string());
            format!("{user}@{}", rustix::system::uname().nodename().to_string_lossy())
        };
        let given = self.author.clone().filter(|name| !name.trim().is_empty());
        cairn_index::Change::plain(&given.unwrap_or_else(own))
    }

    /// A request by this author.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        with_author(tonic::Request::new(message), &self.name())
    }
}
