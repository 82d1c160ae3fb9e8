//! Credentials of running processes: rotation under load, rights of each token, client certificates, and SIGHUP.

mod client_certificates;
mod cluster;
mod expiry;
mod reload;
mod rights;
mod rotation;
