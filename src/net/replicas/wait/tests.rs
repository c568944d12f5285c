use super::{
    WaitStep::{Disks, InSync, Replicas},
    *,
};
use crate::wire::resp::ReplyReader;

/// Parses the encoded reply of a server with `in_sync` replicas in sync.
fn reply(step: WaitStep, encoded: &str, in_sync: u32) -> Option<WaitReply> {
    let mut reader = ReplyReader::default();
    reader.push(format!("{}\r\n", encoded.replace(' ', "\r\n")).as_bytes());
    assert!(reader.try_read().unwrap());

    let parsed = step.parse_reply(reader.reply(), None).ok()?;
    let required = if step == InSync {
        in_sync
    } else {
        parsed.required
    };
    Some(WaitReply { required, ..parsed })
}

#[test]
fn steps_follow_the_durability_and_a_cluster_has_a_single_waitaof() {
    for (replicas, fsync, one_server, cluster) in [
        (None, false, &[InSync][..], &[InSync][..]),
        (None, true, &[InSync, Disks(0)], &[InSync, Disks(0)]),
        (Some(0), false, &[], &[]),
        (Some(0), true, &[Disks(0)], &[Disks(0)]),
        (Some(2), false, &[Replicas(2)], &[Replicas(2)]),
        (Some(2), true, &[Replicas(2), Disks(2)], &[Disks(2)]),
    ] {
        for (is_in_cluster, expected) in [(false, one_server), (true, cluster)] {
            let steps = Wait::steps(Durability { replicas, fsync }, is_in_cluster);
            let commands: Vec<_> = steps.map(|w| w.command(false, Duration::MAX)).collect();
            assert!(
                commands.iter().map(|c| &c.step).eq(expected),
                "{commands:?}"
            );

            // After a last step, a cluster's router sends no further wait to the node.
            for (i, command) in commands.iter().enumerate() {
                assert_eq!(command.is_last_step, i + 1 == commands.len());
            }
        }
    }
}

#[test]
fn only_a_reply_with_every_required_copy_confirms() {
    for (step, encoded, in_sync, verdict) in [
        (InSync, ":2", 2, Some(true)),
        (InSync, ":1", 2, Some(false)),
        (InSync, ":0", 0, Some(true)),
        (InSync, ":-1", 1, Some(false)),
        (InSync, "+OK", 1, Some(false)),
        (InSync, "-UNBLOCKED", 0, None),
        (Replicas(2), ":3", 5, Some(true)),
        (Replicas(2), ":2", 5, Some(true)),
        (Replicas(2), ":1", 0, Some(false)),
        (Replicas(2), "$-1", 0, Some(false)),
        (Replicas(2), "*2 :2 :2", 0, None),
        (Disks(0), "*2 :1 :0", 3, Some(true)),
        (Disks(0), "*2 :0 :3", 0, Some(false)),
        (Disks(0), "*2 $-1 :3", 0, Some(false)),
        (Disks(2), "*2 :1 :2", 3, Some(true)),
        (Disks(2), "*2 :1 :1", 0, Some(false)),
        (Disks(2), "*2 :0 :2", 0, Some(false)),
        (Disks(0), ":2", 0, None),
        (Disks(0), "*1 :1", 0, None),
        (Disks(0), "-ERR", 0, None),
    ] {
        let is_confirmed = reply(step, encoded, in_sync).map(|r| Wait::new(step).on_reply(r));
        assert_eq!(is_confirmed, verdict, "{step:?} {encoded}");
    }
}

#[test]
fn reply_to_another_step_confirms_nothing() {
    let replicas = reply(Replicas(1), ":1", 1).unwrap();
    assert!(!Wait::new(Disks(1)).on_reply(replicas));
    assert!(!Wait::new(Replicas(2)).on_reply(replicas));
}

#[test]
fn parts_double_until_a_confirmation_and_are_short_while_a_replica_may_leave() {
    // Each character is a reply with that many of two replicas.
    for (replies, ms, shortfall) in [
        ("", 500, None),
        ("1", 1000, Some(1)),
        ("10", 2000, Some(0)),
        ("00001", 2000, Some(1)),
        ("0002", 500, None),
        ("00021", 1000, Some(1)),
    ] {
        for (step, prefix) in [(InSync, ""), (Replicas(2), ""), (Disks(2), "*2 :1 ")] {
            let mut wait = Wait::new(step);
            for count in replies.chars() {
                let reply = reply(step, &format!("{prefix}:{count}"), 2).unwrap();
                assert_eq!(wait.on_reply(reply), count == '2');
            }

            let next_ms = |is_stalled, limit_ms| {
                let command = wait.command(is_stalled, Duration::from_millis(limit_ms));
                command.time.as_millis()
            };
            let stalled_ms = if step == InSync { 100 } else { ms };
            assert_eq!(next_ms(false, 9000), ms, "{step:?} {replies}");
            assert_eq!(next_ms(true, 9000), stalled_ms, "{step:?} {replies}");
            assert_eq!([next_ms(false, 7), next_ms(true, 7)], [7, 7]);
            assert_eq!(wait.shortfall(), shortfall, "{step:?} {replies}");
        }
    }
}

#[test]
fn worse_reply_of_two_nodes_is_reported() {
    for (step, (worse, its_in_sync), (better, in_sync)) in [
        (InSync, (":2", 3), (":1", 1)),
        (InSync, (":0", 1), (":1", 2)),
        (Replicas(2), (":1", 0), (":2", 0)),
        (Disks(1), ("*2 :0 :5", 0), ("*2 :1 :0", 0)),
        (Disks(1), ("*2 :1 :0", 0), ("*2 :1 :1", 0)),
    ] {
        let worse = reply(step, worse, its_in_sync).unwrap();
        let better = reply(step, better, in_sync).unwrap();
        assert_eq!([worse.worse(better), better.worse(worse)], [worse; 2]);
    }
}

#[test]
fn command_never_has_the_timeout_that_means_no_limit() {
    for (step, limit_us, expected) in [
        (InSync, 0, "WAIT 0 1"),
        (Replicas(2), 1500, "WAIT 2 2"),
        (Disks(3), 900_000, "WAITAOF 1 3 500"),
    ] {
        let mut out = Vec::new();
        let command = Wait::new(step).command(false, Duration::from_micros(limit_us));
        command.encode(&mut out, None);

        let args: Vec<_> = str::from_utf8(&out).unwrap().lines().step_by(2).collect();
        assert_eq!(args[1..].join(" "), expected);
    }
}
