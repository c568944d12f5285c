//! The instances of a service.

use std::collections::VecDeque;

use streamlane::{
    Consumer, Message, Publisher, Settings, Streams,
    config::TopicSettings,
    testing::{Direction, Fault, Relay},
};

use super::{
    servers::{Servers, TOPIC},
    traffic::{Deliveries, MODES, PARTITIONS},
};
use crate::{BenchResult, tls::Pki};

pub(super) const INSTANCES: usize = 3;

struct Instance {
    streams: Streams,
    _consumers: Vec<Consumer>,
}

pub(super) struct Service {
    /// Oldest first.
    instances: VecDeque<Instance>,
    /// The number of instances so far, including the stopped ones.
    started: usize,
    /// The network of the first instance.
    relay: Option<Relay>,
    url: String,
    /// The certificate authority of the servers, if they use TLS.
    ca: Option<String>,
    deliveries: Deliveries,
}

impl Service {
    /// Starts the instances. With `has_relay`, the first one connects through a relay.
    pub(super) fn start(
        servers: &Servers,
        pki: Option<&Pki>,
        deliveries: &Deliveries,
        has_relay: bool,
    ) -> BenchResult<Self> {
        let relay = has_relay.then(|| Relay::to(&servers.nodes()[0]));
        let mut service = Self {
            instances: VecDeque::new(),
            started: 0,
            relay: relay.transpose()?,
            url: servers.url(),
            ca: pki.map(Pki::ca),
            deliveries: deliveries.clone(),
        };

        for _ in 0..INSTANCES {
            service.add_instance()?;
        }
        Ok(service)
    }

    fn settings(&self, url: &str) -> Settings {
        let topic = TopicSettings::default().partitions(PARTITIONS);
        let settings = Settings::default().url(url).with_topic(TOPIC, topic);
        match &self.ca {
            Some(ca) => settings.tls_ca(ca.clone()),
            None => settings,
        }
    }

    pub(super) fn publisher(&self) -> BenchResult<Publisher> {
        Ok(Streams::open(self.settings(&self.url))?.publisher(TOPIC)?)
    }

    pub(super) fn add_instance(&mut self) -> BenchResult<()> {
        let url = match &self.relay {
            Some(relay) if self.started == 0 => relay.url(),
            _ => self.url.clone(),
        };
        self.started += 1;
        let name = format!("pod-{}", self.started);
        let streams = Streams::open(self.settings(&url).instance_name(name))?;

        let mut consumers = Vec::new();
        for (mode, delivery) in MODES.into_iter().enumerate() {
            let deliveries = self.deliveries.clone();
            let builder = streams.consumer(TOPIC).name(format!("{delivery:?}"));
            let builder = builder
                .delivery(delivery)
                .handler(move |message: &Message<'_>| {
                    deliveries.record(mode, str::from_utf8(message.body())?.parse()?);
                    Ok(())
                });
            consumers.push(builder.start()?);
        }

        self.instances.push_back(Instance {
            streams,
            _consumers: consumers,
        });
        Ok(())
    }

    pub(super) fn stop_oldest(&mut self) -> BenchResult<()> {
        let oldest = self.instances.pop_front().ok_or("no instance is left")?;
        Ok(oldest.streams.stop()?)
    }

    /// Silences the first instance without closing its connections, like the loss of its machine.
    pub(super) fn cut_off_first(&self) -> BenchResult<()> {
        let relay = self.relay.as_ref().ok_or("the instance has no relay")?;
        relay.fault(Direction::Requests, Fault::BlackHole);
        relay.fault(Direction::Replies, Fault::BlackHole);
        Ok(())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // An instance without a connection would use its whole `shutdown_timeout`.
        if let Some(relay) = &self.relay {
            relay.close();
            relay.heal();
        }
    }
}
