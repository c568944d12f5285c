//! How the partitions of several topics are divided among the same instances.

use streamlane::{testing::PrivateServer, *};

use crate::support::*;

/// Instances that each consume all topics.
struct Fleet {
    /// The consumers of each instance, by topic.
    instances: Vec<Vec<Consumer>>,
    topics: Vec<String>,
    partitions: usize,
    server: PrivateServer,
}

impl Fleet {
    fn new(topics: usize, partitions: usize) -> Self {
        let server = server();
        let topics: Vec<_> = (0..topics).map(|n| format!("t{n}")).collect();
        for topic in &topics {
            admin_with_topic(&server, topic, partitions as u32);
        }

        Self {
            instances: Vec::new(),
            topics,
            partitions,
            server,
        }
    }

    fn join(&mut self, name: &str) {
        let settings = Settings::default().url(self.server.url());
        let streams = Streams::open(settings.instance_name(name)).unwrap();
        let start = |topic: &String| {
            let builder = streams.consumer(topic).name("c");
            builder.handler(|_| Ok(())).start().unwrap()
        };
        self.instances.push(self.topics.iter().map(start).collect());
    }

    /// Returns the number of partitions of each instance.
    fn loads(&self) -> Vec<usize> {
        let load = |all: &Vec<Consumer>| all.iter().map(|c| c.owned().len()).sum();
        self.instances.iter().map(load).collect()
    }

    fn is_balanced(&self, topic: usize) -> bool {
        let loads = || self.instances.iter().map(|all| all[topic].owned().len());
        let least = self.partitions / self.instances.len();
        loads().sum::<usize>() == self.partitions && loads().all(|n| n == least || n == least + 1)
    }

    #[track_caller]
    fn wait_for_shares(&self, max: usize) {
        let is_shared = testing::eventually(WAIT_TIMEOUT, || {
            let are_all_balanced = (0..self.topics.len()).all(|topic| self.is_balanced(topic));
            are_all_balanced && self.loads().iter().all(|n| (1..=max).contains(n))
        });
        assert!(is_shared, "{:?}", self.loads());
    }
}

#[test]
fn every_instance_gets_a_share_after_scaling_out_and_after_a_deployment() {
    for (topics, partitions, instances, max) in [(8, 1, 2, 7), (4, 4, 3, 7)] {
        let mut fleet = Fleet::new(topics, partitions);
        for n in 0..instances {
            fleet.join(&format!("old-{n}"));
        }
        fleet.wait_for_shares(max);

        for n in 0..instances {
            fleet.join(&format!("new-{n}"));
            fleet.instances.remove(0);
        }
        fleet.wait_for_shares(max);
    }
}
