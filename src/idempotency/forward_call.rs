//! One request of a forwarder, for consecutive messages of one source.

use std::{mem, time::Duration};

use redis::Value;

use super::source::{MarkerId, SourcePosition};
use crate::{
    base::{Deadline, clock},
    error::{Outcome, Result},
    metrics::PublishCounter,
    net::{
        Repeat, retry_write,
        scripts::{EvalMode, with_eval_fallback},
    },
    publisher::{
        APPEND_ARGS, AtomicWriter, AtomicWriters, Encoder, FORWARD, Record, RoutedMessage,
        encode_script_entry, exchange_write, protocol_error,
    },
    state::Reply,
    wire::{StreamId, resp},
};

/// The most outputs of a request for several messages. It then holds the server for about a millisecond.
pub(super) const MAX_OUTPUTS: usize = 50;
/// The most bytes of such a request's outputs.
pub(super) const MAX_BYTES: usize = 128 << 10;

/// The outputs of one source message. There is at least one.
pub(super) struct Forward<'a> {
    pub(super) source: SourcePosition,
    pub(super) records: Vec<Record<'a>>,
}

/// The IDs of the outputs, or `None` if the source message was already forwarded.
pub(super) type ForwardResult = Option<Vec<StreamId>>;

/// What a request needs of its forwarder.
pub(super) struct ForwardTarget<'a> {
    pub(super) writers: &'a AtomicWriters,
    pub(super) marks_key: &'a str,
    pub(super) sources_key: &'a str,
    pub(super) marker_ttl: Duration,
    /// Fails unless a message that is below this mark and has no marker counts as forwarded.
    pub(super) resolve_behind: &'a dyn Fn(&SourcePosition, StreamId) -> Result<()>,
}

struct ForwardCall<'a> {
    target: &'a ForwardTarget<'a>,
    forwards: &'a [Forward<'a>],
    deadline: Deadline,
    /// Whether an attempt may have taken effect.
    has_lost_reply: bool,
}

/// What the script has done with one source message.
#[derive(PartialEq, Eq, Debug)]
enum Status {
    /// Contains the IDs of its outputs, in order.
    Forwarded(Vec<StreamId>),
    /// It is a duplicate, or an attempt whose reply was lost has published its outputs.
    AlreadyForwarded,
    /// Its position is below the high-water mark, and has no dedupe marker.
    Behind { mark: StreamId },
}

/// Returns the results of the first one or more of `forwards`. The others were not forwarded.
pub(super) fn send(
    target: &ForwardTarget<'_>,
    forwards: &[Forward<'_>],
) -> Result<Vec<ForwardResult>> {
    let context = &target.writers.context;
    let deadline = Deadline::after(context.timeout);
    let mut writer = target.writers.acquire(deadline)?;
    let mut call = ForwardCall {
        target,
        forwards,
        deadline,
        has_lost_reply: false,
    };

    match retry_write(&context.target, deadline, || call.attempt(&mut writer)) {
        // The rejection of a later attempt does not show that the earlier one had no effect.
        Err(e) if call.has_lost_reply => Err(e.with_outcome(Outcome::Unknown)),
        result => result,
    }
}

impl<'a> ForwardCall<'a> {
    fn records(&self) -> impl Iterator<Item = &'a Record<'a>> + use<'a> {
        self.forwards.iter().flat_map(|forward| &forward.records)
    }

    fn attempt(&mut self, writer: &mut AtomicWriter) -> Result<Vec<ForwardResult>> {
        let context = &self.target.writers.context;
        let deadline = self.deadline;
        // Validate every message before connecting.
        writer.messages.clear();
        for record in self.records() {
            let bytes = context
                .entry_with_trace(record, &mut writer.buffers, || None)?
                .size();
            writer.messages.push(RoutedMessage {
                bytes,
                ..RoutedMessage::default()
            });
        }

        self.keep_what_fits(&mut writer.messages);

        let encoder = writer.connection.ensure_ready(deadline)?;
        for (message, record) in writer.messages.iter_mut().zip(self.records()) {
            message.partition = encoder.route(record, || encoder.next_partition())?;
        }
        // Only a marker keeps a dedupe ID from being forwarded twice. Otherwise the mark does.
        if let MarkerId::Shared(_) = self.forwards[0].source.marker {
            writer.connection.check_dedupe(&encoder, 0, deadline)?;
        }

        let home = writer.messages[0].partition;
        writer.write(
            &encoder,
            deadline,
            |writer| self.execute(writer, &encoder),
            |results| results.iter().all(Option::is_none).then_some(home),
        )
    }

    /// Leaves the later source messages to another request if this one would hold the server for too long.
    fn keep_what_fits(&mut self, outputs: &mut Vec<RoutedMessage>) {
        let mut bytes: usize = outputs.iter().map(|output| output.bytes).sum();
        while let [rest @ .., last] = self.forwards
            && !rest.is_empty()
            && (outputs.len() > MAX_OUTPUTS || bytes > MAX_BYTES)
        {
            let removed = outputs.drain(outputs.len() - last.records.len()..);
            bytes -= removed.map(|output| output.bytes).sum::<usize>();
            self.forwards = rest;
        }
    }

    fn execute(
        &mut self,
        writer: &mut AtomicWriter,
        encoder: &Encoder,
    ) -> Result<Vec<ForwardResult>> {
        let reply = with_eval_fallback(|mode| {
            self.encode(writer, encoder, mode)?;
            let reply = self.exchange(writer);
            writer.wait = writer.connection.read_wait(self.deadline);
            reply
        });

        let reply = reply.inspect_err(|e| encoder.follow_growth(e))?;
        let statuses = parse_reply(
            reply,
            self.forwards.iter().map(|forward| forward.records.len()),
        )?;
        let mut results = Vec::with_capacity(statuses.len());
        for (status, Forward { source, records }) in statuses.into_iter().zip(self.forwards) {
            match status {
                Status::Forwarded(ids) => {
                    writer.ids.extend(ids.iter().copied().map(Some));
                    results.push(Some(ids));
                    continue;
                }
                Status::AlreadyForwarded => {}
                // The script forwards nothing together with such a message.
                Status::Behind { mark } => match (self.target.resolve_behind)(source, mark) {
                    Ok(()) => {}
                    Err(e) if results.is_empty() => return Err(e),
                    Err(_) => break,
                },
            }

            encoder
                .context()
                .counts
                .add(PublishCounter::Repeated, records.len() as u64);
            writer.ids.extend(records.iter().map(|_| None));
            results.push(None);
        }
        Ok(results)
    }

    fn encode(&self, writer: &mut AtomicWriter, encoder: &Encoder, mode: EvalMode) -> Result<()> {
        encoder.require_plain("forwarders")?;
        let (target, forwards) = (self.target, self.forwards);
        let context = &target.writers.context;
        let partitions = writer.messages.iter().map(|message| message.partition);
        let mut appends = Vec::new();
        let mut payloads = Vec::new();
        for (number, (m, p)) in (1..).zip(self.records().zip(partitions.clone())) {
            let entry = context.entry_with_trace(m, &mut writer.buffers, || None)?;
            let payload = encoder.claim_check().payload(entry.body, p);
            encode_script_entry(&mut appends, &entry, payload.as_ref());
            payloads.extend(payload.map(|payload| (payload, number, m.body())));
        }

        let out = &mut writer.out;
        out.clear();
        let indexes = partitions.clone().filter_map(|p| encoder.latest_index(p));
        let lists = 2 * forwards.len() + 2 * payloads.len() + partitions.len();
        FORWARD.begin(
            out,
            mode,
            2 + lists + indexes.clone().count(),
            APPEND_ARGS + 8 + lists,
        );

        // The keys of the script.
        resp::arg(out, target.marks_key.as_bytes());
        resp::arg(out, target.sources_key.as_bytes());
        for Forward { source, .. } in forwards {
            for key in source.marker_keys(&context.topic.keys, &context.topic.name) {
                resp::arg(out, key.as_bytes());
            }
        }
        for (payload, ..) in &payloads {
            payload.encode_keys(out);
        }
        for p in partitions {
            resp::arg(out, encoder.stream(p));
        }
        for index in indexes {
            resp::arg(out, index);
        }

        // Its other arguments.
        let source = &forwards[0].source;
        encoder.append_args(out);
        resp::arg(out, source.name.as_bytes());
        resp::arg_number(out, forwards.len() as u64);
        resp::arg(out, source.first_id_field.as_bytes());
        resp::arg_number(out, source.source_id);
        resp::arg_number(out, clock::ceil_ms(target.marker_ttl));
        resp::arg(out, source.consumer_field.as_bytes());
        resp::arg_number(out, payloads.len() as u64);
        resp::arg_number(out, encoder.claim_check().ttl_ms());
        for (_, number, body) in payloads {
            resp::arg_number(out, number);
            resp::arg(out, body);
        }
        for Forward { source, records } in forwards {
            resp::arg(out, source.position.to_string().as_bytes());
            resp::arg_number(out, records.len() as u64);
        }
        out.extend_from_slice(&appends);
        Ok(())
    }

    /// Sends the buffered command and reads its reply. The mark and the markers make it safe to repeat.
    fn exchange(&mut self, writer: &mut AtomicWriter) -> Result<Value> {
        let (connection, deadline) = (&mut writer.connection, self.deadline);
        connection.ensure_ready(deadline)?;
        let first_wait = connection.append_wait(&mut writer.out, deadline);
        connection.request(Repeat::Always, deadline, |c, by| {
            c.time_only_silence();
            if c.take_follows_outage() {
                FORWARD.copy_with_source(&mem::take(&mut writer.out), 0, &mut writer.out);
            }
            let replies = exchange_write(c, &writer.out, 1, first_wait, false, by);
            self.has_lost_reply |= matches!(&replies, Err(e) if e.outcome() == Outcome::Unknown);
            replies?.remove(0)
        })
    }
}

/// `outputs` has the number of outputs of each source message that was sent.
fn parse_reply(reply: Value, mut outputs: impl Iterator<Item = usize>) -> Result<Vec<Status>> {
    let reply = Reply::from_value(reply);
    let id = |item: &Reply| StreamId::parse(item.text()?);
    let mut parse = || {
        let (mark, mut rest) = reply.items().split_first()?;
        let mut statuses = Vec::new();
        while let Some(first) = rest.first() {
            let count = outputs.next()?;
            let (status, len) = match first.text()? {
                b"already" => (Status::AlreadyForwarded, 1),
                b"behind" => (Status::Behind { mark: id(mark)? }, 1),
                _ => {
                    let ids = rest.get(..count)?.iter().map(id);
                    (Status::Forwarded(ids.collect::<Option<_>>()?), count)
                }
            };
            statuses.push(status);
            rest = &rest[len..];
        }
        (!statuses.is_empty()).then_some(statuses)
    };
    parse().ok_or_else(|| protocol_error("forward", "unexpected reply from the forward script"))
}

#[cfg(test)]
mod tests {
    use super::{Status::*, *};
    use crate::error::ErrorKind;

    fn texts(words: &[&str]) -> Value {
        let bulk = |w: &&str| Value::BulkString(w.as_bytes().to_vec());
        Value::Array(words.iter().map(bulk).collect())
    }

    #[test]
    fn valid_script_replies_are_parsed() {
        let id = |ms| StreamId::new(ms, 0);
        let cases: [(&[&str], &[usize], &[Status]); 6] = [
            (&["", "1-0"], &[1], &[Forwarded(vec![id(1)])]),
            (
                &["", "1-0", "2-0"],
                &[2, 1],
                &[Forwarded(vec![id(1), id(2)])],
            ),
            (
                &["9-0", "already", "1-0", "2-0"],
                &[2, 1, 1],
                &[
                    AlreadyForwarded,
                    Forwarded(vec![id(1)]),
                    Forwarded(vec![id(2)]),
                ],
            ),
            (&["9-0", "behind"], &[1], &[Behind { mark: id(9) }]),
            (
                &["9-0", "behind", "already"],
                &[2, 2, 2],
                &[Behind { mark: id(9) }, AlreadyForwarded],
            ),
            // Other clients may write leading zeros.
            (&["009-00", "behind"], &[1], &[Behind { mark: id(9) }]),
        ];
        for (reply, outputs, statuses) in cases {
            assert_eq!(
                parse_reply(texts(reply), outputs.iter().copied()).unwrap(),
                statuses
            );
        }
    }

    #[test]
    fn invalid_script_reply_has_unknown_outcome() {
        for reply in [
            Value::Nil,
            Value::Okay,
            texts(&[]),
            texts(&[""]),
            texts(&["", "1-0"]),
            texts(&["", "1-0", "2-0", "3-0"]),
            texts(&["", "1-0", "two"]),
            texts(&["", "already", "already"]),
            texts(&["", "behind"]),
            texts(&["x", "behind"]),
            Value::Array(vec![Value::Int(1), Value::Int(1)]),
        ] {
            let e = parse_reply(reply.clone(), [2].into_iter()).unwrap_err();
            let kind = (e.kind(), e.outcome());
            assert_eq!(kind, (ErrorKind::Protocol, Outcome::Unknown), "{reply:?}");
        }
    }
}
