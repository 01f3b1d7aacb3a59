//! All AMQP code, and the supervision of this node's RabbitMQ.
//!
//! This is the only crate that uses lapin. [`Broker`] supervises this node's `rabbitmq-server`, [`Publisher`] sends
//! messages to the first broker in the cluster that accepts them, and [`Consumer`] receives messages from a broker. The
//! brokers of different nodes are independent (there is no Erlang clustering).
//!
//! Brokers are used for transport and never as storage. A publisher keeps important data until it is stored elsewhere.
//! A consumer acknowledges a message after its commit, and must handle duplicates. This crate does not interpret the
//! content of messages. See docs/development/messages.md#the-broker.

mod access;
mod agent_link;
mod agent_route;
mod broker;
mod connection;
mod consumer;
mod error;
mod message;
mod publisher;
pub mod topology;

pub use access::{BrokerAddress, BrokerCredentials, MANAGER_USER, Passwords, current_password};
pub use agent_link::AgentLink;
pub use agent_route::AgentRoute;
pub use broker::{AgentAccount, Broker, BrokerOptions, BrokerState, BrokerStatus, installed_rabbitmq};
pub use consumer::{Consumer, ConsumerOptions, Delivery, Queue};
pub use error::MessagingError;
pub use message::Message;
pub use publisher::Publisher;
