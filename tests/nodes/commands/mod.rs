//! The command line, and the tools for those who deploy and watch a cluster.

mod bad_input;
mod balancers;
pub(crate) mod causes;
mod cli;
mod console;
mod console_page;
mod debug;
mod deploy;
mod doctor;
mod first_steps;
mod hooks;
mod http;
mod init;
mod input;
mod inspect;
mod lock;
mod manual;
mod on_call;
mod readiness;
mod round_trip;
mod single_node;
mod verdict;
