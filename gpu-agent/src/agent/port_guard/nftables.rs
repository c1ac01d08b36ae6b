//! Writes an attempt's firewall rules to the kernel's nftables, over netlink.
//!
//! The rules have a table of their own, and only ever refuse. A refusal is final whatever other tables accept, and
//! `accept` ends only its own chain, so ufw, firewalld and Docker neither override these rules nor are overridden.

use std::ffi::CStr;
use std::io;
use std::net::IpAddr;

use netlink_bindings::nftables::{
    Chained, CmpOps, MetaKeys, Nfgenmsg, PayloadBase, PushExprListAttrs, Registers, RejectTypes, Request, TableFlags,
    VerdictCode,
};
use netlink_bindings::traits::Pusher;
use netlink_socket2::NetlinkSocket;
use nix::libc;

const FROM_THIS_HOST: &CStr = c"output";
const FROM_OTHER_HOSTS: &CStr = c"input";
/// The index of `lo` in every network namespace. Packets to any of the node's own addresses pass through it.
const LOOPBACK: u32 = 1;
const REGISTER: u32 = Registers::Reg1 as u32;
/// Offsets in the headers of IP and TCP.
const IPV4_DESTINATION: u32 = 16;
const IPV6_DESTINATION: u32 = 24;
const TCP_DESTINATION: u32 = 2;
const TCP_FLAGS: u32 = 13;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// More than the messages of a transaction.
const SEQUENCE_NUMBERS: u32 = 1_024;

/// A TCP port to which, on this node, only one account and root may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub port: u16,
    /// `None` stands for all of the node's addresses, and an unspecified one for those of its family.
    pub address: Option<IpAddr>,
    pub refuses_other_hosts: bool,
}

/// The kernel deletes a table that is `Owned` when its socket closes, and until then lets nobody else change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    Lasting,
    Owned,
}

#[derive(Default)]
pub struct Nftables {
    socket: NetlinkSocket,
}

impl Nftables {
    /// The names of the tables for both IPv4 and IPv6.
    pub fn list_tables(&mut self) -> io::Result<Vec<String>> {
        let request = Request::new().op_gettable_dump(&inet_header());
        let mut replies = self.socket.request(&request)?;
        let mut names = Vec::new();
        while let Some((_, table)) = replies.recv().transpose()? {
            names.extend(table.get_name().map(|name| name.to_string_lossy().into_owned()));
        }
        Ok(names)
    }

    /// Replaces the table in one transaction. Without rules, deletes it.
    pub fn replace_table(&mut self, table: &str, lifetime: Lifetime, uid: u32, rules: &[Rule]) -> io::Result<()> {
        let table = table.as_bytes();
        let mut batch = Chained::new(self.socket.reserve_seq(SEQUENCE_NUMBERS));
        batch.request().op_batch_begin_do(&batch_header());
        // Deleting a table fails unless it exists.
        add_table(&mut batch, table, lifetime);
        batch.request().op_deltable_do(&inet_header()).encode().push_name_bytes(table);
        if !rules.is_empty() {
            add_table(&mut batch, table, lifetime);
            add_rules(&mut batch, table, uid, rules);
        }
        batch.request().op_batch_end_do(&batch_header());
        let batch = batch.finalize();
        Ok(self.socket.request_chained(&batch)?.recv_all()?)
    }
}

fn batch_header() -> Nfgenmsg {
    let mut header = Nfgenmsg::new();
    header.set_res_id(libc::NFNL_SUBSYS_NFTABLES as u16);
    header
}

fn inet_header() -> Nfgenmsg {
    Nfgenmsg { nfgen_family: libc::NFPROTO_INET as u8, ..Nfgenmsg::new() }
}

fn add_table(batch: &mut Chained, table: &[u8], lifetime: Lifetime) {
    let flags = if lifetime == Lifetime::Owned { TableFlags::Owner as u32 } else { 0 };
    batch.request().set_create().op_newtable_do(&inet_header()).encode().push_name_bytes(table).push_flags(flags);
}

fn add_rules(batch: &mut Chained, table: &[u8], uid: u32, rules: &[Rule]) {
    // Only a packet that leaves a socket has an account, so local callers are checked on the way out. The accounts are
    // listed, not negated, because a comparison never matches a socket that the kernel opened for a process.
    add_chain(batch, table, FROM_THIS_HOST, libc::NF_INET_LOCAL_OUT);
    for admitted in [uid, 0] {
        add_rule(
            batch,
            table,
            FROM_THIS_HOST,
            &[Step::meta_is(MetaKeys::Skuid, &admitted.to_ne_bytes()), Step::Accept],
        );
    }
    for rule in rules {
        let mut steps = vec![Step::meta_is(MetaKeys::Oif, &LOOPBACK.to_ne_bytes())];
        steps.extend(refusal_steps(rule));
        add_rule(batch, table, FROM_THIS_HOST, &steps);
    }
    if rules.iter().any(|rule| rule.refuses_other_hosts) {
        add_chain(batch, table, FROM_OTHER_HOSTS, libc::NF_INET_LOCAL_IN);
        add_rule(
            batch,
            table,
            FROM_OTHER_HOSTS,
            &[Step::meta_is(MetaKeys::Iif, &LOOPBACK.to_ne_bytes()), Step::Accept],
        );
    }
    for rule in rules.iter().filter(|rule| rule.refuses_other_hosts) {
        add_rule(batch, table, FROM_OTHER_HOSTS, &refusal_steps(rule));
    }
}

/// Priority 0 is that of filters, which see a packet after its destination was translated.
fn add_chain(batch: &mut Chained, table: &[u8], chain: &CStr, hook: i32) {
    let mut request = batch.request().set_create().op_newchain_do(&inet_header());
    let attributes = request.encode().push_table_bytes(table).push_name(chain).push_type(c"filter");
    attributes.nested_hook().push_num(hook.cast_unsigned()).push_priority(0).end_nested();
}

fn add_rule(batch: &mut Chained, table: &[u8], chain: &CStr, steps: &[Step]) {
    let mut request = batch.request().set_create().set_append().op_newrule_do(&inet_header());
    let expressions = request.encode().push_table_bytes(table).push_chain(chain).nested_expressions();
    steps.iter().fold(expressions, |list, step| step.encode(list)).end_nested();
}

/// Refuses only the packet that opens a connection, since the port's number may also be that of an outgoing one.
fn refusal_steps(rule: &Rule) -> Vec<Step> {
    let mut steps = Vec::new();
    if let Some(address) = rule.address {
        let (family, offset, value) = match address {
            IpAddr::V4(ip) => (libc::NFPROTO_IPV4, IPV4_DESTINATION, ip.octets().to_vec()),
            IpAddr::V6(ip) => (libc::NFPROTO_IPV6, IPV6_DESTINATION, ip.octets().to_vec()),
        };
        steps.push(Step::meta_is(MetaKeys::Nfproto, &[family as u8]));
        if !address.is_unspecified() {
            steps.push(Step::HeaderIs { header: PayloadBase::NetworkHeader, offset, value });
        }
    }
    let port = rule.port.to_be_bytes().to_vec();
    steps.push(Step::meta_is(MetaKeys::L4Proto, &[libc::IPPROTO_TCP as u8]));
    steps.push(Step::HeaderIs { header: PayloadBase::TransportHeader, offset: TCP_DESTINATION, value: port });
    steps.extend([Step::OpensConnection, Step::Reset]);
    steps
}

/// A condition of a rule, or its verdict.
enum Step {
    MetaIs { key: MetaKeys, value: Vec<u8> },
    HeaderIs { header: PayloadBase, offset: u32, value: Vec<u8> },
    OpensConnection,
    Accept,
    Reset,
}

impl Step {
    fn meta_is(key: MetaKeys, value: &[u8]) -> Self {
        Self::MetaIs { key, value: value.to_vec() }
    }

    fn encode<P: Pusher>(&self, list: PushExprListAttrs<P>) -> PushExprListAttrs<P> {
        match self {
            Self::MetaIs { key, value } => {
                let meta = list.nested_elem().nested_data_meta().push_dreg(REGISTER).push_key(*key as u32);
                compare_register(meta.end_nested().end_nested(), value)
            }
            Self::HeaderIs { header, offset, value } => {
                compare_register(load_header(list, *header, *offset, value.len()), value)
            }
            Self::OpensConnection => {
                let flags = load_header(list, PayloadBase::TransportHeader, TCP_FLAGS, 1);
                compare_register(mask_register(flags, SYN | ACK), &[SYN])
            }
            Self::Accept => {
                let immediate = list.nested_elem().nested_data_immediate().push_dreg(Registers::RegVerdict as u32);
                let verdict = immediate.nested_data().nested_verdict().push_code(VerdictCode::Accept as u32);
                verdict.end_nested().end_nested().end_nested().end_nested()
            }
            Self::Reset => {
                list.nested_elem().nested_data_reject().push_type(RejectTypes::TcpRst as u32).end_nested().end_nested()
            }
        }
    }
}

fn load_header<P: Pusher>(
    list: PushExprListAttrs<P>,
    header: PayloadBase,
    offset: u32,
    length: usize,
) -> PushExprListAttrs<P> {
    let payload = list.nested_elem().nested_data_payload().push_dreg(REGISTER).push_base(header as u32);
    payload.push_offset(offset).push_len(length as u32).end_nested().end_nested()
}

fn mask_register<P: Pusher>(list: PushExprListAttrs<P>, mask: u8) -> PushExprListAttrs<P> {
    let bitwise = list.nested_elem().nested_data_bitwise().push_sreg(REGISTER).push_dreg(REGISTER).push_len(1);
    let bitwise = bitwise.nested_mask().push_value(&[mask]).end_nested();
    bitwise.nested_xor().push_value(&[0]).end_nested().end_nested().end_nested()
}

fn compare_register<P: Pusher>(list: PushExprListAttrs<P>, value: &[u8]) -> PushExprListAttrs<P> {
    let comparison = list.nested_elem().nested_data_cmp().push_sreg(REGISTER).push_op(CmpOps::Eq as u32);
    comparison.nested_data().push_value(value).end_nested().end_nested().end_nested()
}
