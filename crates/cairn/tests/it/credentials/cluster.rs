//! Hosts with certificates and tokens, and the processes on each host.

use std::path::{Path, PathBuf};

use cairn_net::security::{AuthChannel, Caller, Security};
use cairn_proto::v1;
use cairn_testkit::tls::Authority;

use crate::support::RoleProcess;

/// The names in the certificate of each host.
pub const NAMES: &[&str] = &["localhost", "127.0.0.1"];

pub fn token(role: &str, age: &str) -> String {
    format!("the-{age}-token-of-the-{role}-role-0123456789")
}

/// A directory with the files of one host.
pub struct Host {
    pub path: PathBuf,
    roles: &'static [&'static str],
}

impl Host {
    pub fn new(folder: &Path, name: &str, authority: &Authority, roles: &'static [&'static str]) -> Self {
        let path = folder.join(name);
        std::fs::create_dir(&path).unwrap();
        authority.certify(&path, NAMES);
        let host = Self { path, roles };
        host.write_tokens(&["old"]);
        host
    }

    /// Runs `cairn ARGS` through `run`, with the operators' token and the authority of this host.
    pub fn operate<T>(&self, run: fn(&[&str]) -> T, args: &[&str]) -> T {
        let (token, ca) = (self.file("operator"), self.file("ca.pem"));
        run(&[args, &["--operator-token-file", &token, "--tls-ca-file", &ca]].concat())
    }

    pub fn file(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }

    pub fn write_tokens(&self, ages: &[&str]) {
        for role in self.roles {
            let lines: Vec<String> = ages.iter().map(|age| token(role, age)).collect();
            std::fs::write(self.path.join(role), lines.join("\n")).unwrap();
        }
    }

    pub fn security(&self) -> Security {
        let file = |role: &str| self.roles.contains(&role).then(|| self.path.join(role));
        Security {
            cluster_token_file: file("cluster"),
            agent_token_file: file("agent"),
            router_token_file: file("router"),
            operator_token_file: file("operator"),
            tls_ca_file: Some(self.path.join("ca.pem")),
            ..Security::default()
        }
    }

    pub fn security_with_certificate(&self) -> Security {
        Security {
            tls_cert_file: Some(self.path.join("host.pem")),
            tls_key_file: Some(self.path.join("host.key")),
            ..self.security()
        }
    }
}

pub fn section(security: &Security) -> String {
    format!("\n[security]\n{}", toml::to_string(security).unwrap())
}

pub const ALL_ROLES: &[&str] = &["cluster", "agent", "router", "operator"];

pub fn index_node(folder: &Path, id: usize, ports: &[u16], security: &Security) -> RoleProcess {
    let members = (1..)
        .zip(ports)
        .map(|(id, port)| format!("[[initial_members]]\nid = {id}\naddress = \"127.0.0.1:{port}\"\n"));
    let config = format!(
        "cluster = \"rotation\"\nnode_id = {id}\nlisten = \"127.0.0.1:{}\"\ndata_dir = {:?}\nelection_timeout_ms = 5000\n{}{}",
        ports[id - 1],
        folder.join(format!("data-{id}")),
        members.collect::<String>(),
        section(security)
    );
    RoleProcess::start(folder, &format!("index-{id}"), "index", &config)
}

pub fn index_list(ports: &[u16]) -> String {
    let nodes: Vec<String> = ports
        .iter()
        .map(|port| format!("\"http://127.0.0.1:{port}\""))
        .collect();
    format!("index = [{}]\n", nodes.join(", "))
}

pub fn agent(folder: &Path, ports: &[u16], engine: &str, security: &Security) -> RoleProcess {
    let config = format!(
        "data_dir = {:?}\n{}[[engine]]\nurl = \"{engine}\"\n{}",
        folder.join("agent-data"),
        index_list(ports),
        section(security)
    );
    RoleProcess::start(folder, "agent", "agent", &config)
}

pub fn router(folder: &Path, ports: &[u16], security: &Security) -> RoleProcess {
    let config = format!("listen = \"127.0.0.1:0\"\n{}{}", index_list(ports), section(security));
    RoleProcess::start(folder, "router", "router", &config)
}

pub fn admin(security: &Security, caller: Caller, port: u16) -> v1::admin_client::AdminClient<AuthChannel> {
    let credentials = security.load_for(caller).unwrap();
    credentials.watch(|_, _, _| ());
    v1::admin_client::AdminClient::new(credentials.client_channel(&format!("127.0.0.1:{port}")).unwrap())
}
