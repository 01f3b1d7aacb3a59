//! Generates the steps of a scenario. They come in episodes, because independent random steps would rarely hold or fail
//! an operation that the next workflow calls.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::generate_nodes;
use crate::scenario::{
    Blueprint, Change, Control, Deployment, Feature, GROUP, Line, Node, Operation, Region, Reinstall, Request,
    Scenario, Start, USERS, UserStep, VERSIONS, Workflow,
};

pub fn scenario(seed: u64) -> Scenario {
    let mut random = StdRng::seed_from_u64(seed);
    let scenario = generate_nodes::generate(&mut random);
    let mut deployments = vec![Deployment::App, Deployment::App];
    if scenario.begins_with(Deployment::Shared) {
        deployments.push(Deployment::Shared);
        if random.random_bool(0.5) {
            deployments.push(Deployment::Twin);
        }
    }
    let mut generator = Generator {
        random,
        scenario,
        deployments,
    };
    generator.first_installs();
    for _ in 0..generator.random.random_range(3..=6) {
        generator.episode();
    }
    generator.neglected_failure();
    generate_nodes::vary_notation(&mut generator.random, &mut generator.scenario);
    generator.scenario
}

struct Generator {
    random: StdRng,
    scenario: Scenario,
    /// The deployments that steps address. A repeated one is addressed more often.
    deployments: Vec<Deployment>,
}

impl Generator {
    fn chance(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability)
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.random).unwrap().clone()
    }

    fn deployment(&mut self) -> Deployment {
        self.pick(&self.deployments.clone())
    }

    fn node(&mut self, deployment: Deployment) -> String {
        let nodes = self.scenario.nodes_of(deployment.blueprint());
        let names = Vec::from_iter(nodes.map(|node| node.name.clone()));
        self.pick(&names)
    }

    fn control(&mut self, control: Control) {
        self.scenario.lines.push(Line::Control(control));
    }

    fn send(&mut self, deployment: Deployment, request: Request, start: Start) {
        let step = UserStep {
            user: self.random.random_range(0..USERS),
            deployment,
            request,
            start,
            races: false,
        };
        self.scenario.lines.push(Line::User(step));
    }

    fn send_now(&mut self, deployment: Deployment, request: Request) {
        self.send(deployment, request, Start::Now);
    }

    fn race_with_next(&mut self) {
        if let Some(Line::User(step)) = self.scenario.lines.last_mut() {
            step.races = true;
        }
    }

    fn first_installs(&mut self) {
        if self.deployments.contains(&Deployment::Shared) && !self.scenario.has(Feature::OnDemand) {
            self.send_now(Deployment::Shared, Request::Run(Workflow::Install));
        }
        match self.random.random_range(0..10) {
            0 => {}
            1 | 2 => self.failing(Deployment::App, &Workflow::Install),
            3 | 4 => self.interrupted(Deployment::App, &Workflow::Install),
            _ => self.send_now(Deployment::App, Request::Run(Workflow::Install)),
        }
    }

    fn episode(&mut self) {
        let deployment = self.deployment();
        let workflow = self.workflow(deployment);
        if matches!(workflow, Workflow::Heal(_)) || self.chance(0.05) {
            let node = self.node(deployment);
            self.control(Control::Break(node));
        }
        match self.random.random_range(0..20) {
            0..=3 => self.send_now(deployment, Request::Run(workflow.clone())),
            4..=8 => self.failing(deployment, &workflow),
            9..=14 => self.interrupted(deployment, &workflow),
            15..=17 => self.racing(deployment, &workflow),
            18 => self.scheduled(deployment, &workflow),
            _ => self.recreation(deployment),
        }
        if matches!(workflow, Workflow::Update(_)) && self.chance(0.25) {
            self.send_now(deployment, Request::Undo);
        }
        if workflow == Workflow::Uninstall && self.chance(0.6) {
            self.send_now(deployment, Request::Run(Workflow::Install));
        }
    }

    fn failing(&mut self, deployment: Deployment, workflow: &Workflow) {
        for _ in 0..self.random.random_range(1..=2) {
            let (operation, node) = self.likely_call(deployment, workflow);
            self.fail(operation, node);
        }
        self.send_now(deployment, Request::Run(workflow.clone()));
        self.follow_up(deployment, workflow);
    }

    /// Lets a workflow fail halfway, and then runs others on the instances as it has left them.
    fn neglected_failure(&mut self) {
        let deployment = self.deployment();
        let any_workflow = self.workflow(deployment);
        let mut workflow = self.pick(&[
            Workflow::Reinstall,
            Workflow::Reinstall,
            Workflow::Uninstall,
            any_workflow,
        ]);
        for round in 0..self.random.random_range(2..=4) {
            if round == 0 || self.chance(0.3) {
                let (operation, node) = self.likely_call(deployment, &workflow);
                self.fail(operation, node);
            }
            self.send_now(deployment, Request::Run(workflow));
            workflow = self.workflow(deployment);
        }
    }

    fn fail(&mut self, operation: Operation, node: String) {
        if matches!(operation, Operation::Create | Operation::Delete) && self.chance(0.3) {
            self.control(Control::FailAfterEffect(operation, node));
        } else {
            self.control(Control::Fail(operation, node));
        }
    }

    /// Holds a workflow in one of its operations while other users act.
    fn interrupted(&mut self, deployment: Deployment, workflow: &Workflow) {
        let (operation, node) = self.likely_call(deployment, workflow);
        self.control(Control::Hold(operation, node.clone()));
        self.send_now(deployment, Request::Run(workflow.clone()));
        for _ in 0..self.random.random_range(1..=3) {
            self.interference(deployment);
        }
        if self.chance(0.3) {
            self.fail(operation, node);
        }
        self.control(Control::Release);
        self.follow_up(deployment, workflow);
    }

    fn racing(&mut self, deployment: Deployment, workflow: &Workflow) {
        self.send_now(deployment, Request::Run(workflow.clone()));
        for _ in 0..self.random.random_range(1..=2) {
            self.race_with_next();
            self.interference(deployment);
        }
    }

    fn scheduled(&mut self, deployment: Deployment, workflow: &Workflow) {
        let start = self.pick(&[Start::ScheduledTime, Start::Schedule]);
        self.send(deployment, Request::Run(workflow.clone()), start);
        let other = self.deployment();
        let other_workflow = self.workflow(other);
        self.send_now(other, Request::Run(other_workflow));
        self.control(Control::AwaitSchedules);
    }

    fn recreation(&mut self, deployment: Deployment) {
        self.send_now(deployment, Request::Run(Workflow::Uninstall));
        if self.chance(0.5) {
            self.interference(deployment);
            self.race_with_next();
        }
        self.send_now(deployment, Request::Delete);
        self.send_now(deployment, Request::Create);
        self.send_now(deployment, Request::Run(Workflow::Install));
    }

    /// Adds one request of a user who does not know that the deployment is busy, or who wants to stop its execution.
    fn interference(&mut self, busy: Deployment) {
        let earlier = self.earlier_workflows(busy);
        match self.random.random_range(0..20) {
            0..=2 => self.send_now(busy, Request::Cancel),
            3..=5 => self.send_now(busy, Request::Kill),
            6..=8 => {
                let workflow = self.pick(&earlier);
                self.send_now(busy, Request::Resume(workflow));
            }
            9 | 10 => {
                let key = format!("note{}", self.scenario.lines.len());
                self.send_now(busy, Request::AddLabel(key));
            }
            11 => self.send_now(busy, Request::Delete),
            12 => {
                let version = self.random.random_range(1..VERSIONS);
                self.send_now(busy, Request::DeleteBlueprint(version));
            }
            13..=16 => {
                let workflow = self.workflow(busy);
                let start = self.pick(&[Start::Queue, Start::Queue, Start::Group]);
                self.send(busy, Request::Run(workflow), start);
            }
            _ => {
                let other = self.deployment();
                let any_workflow = self.workflow(other);
                let workflow = self.pick(&[Workflow::Install, Workflow::Uninstall, any_workflow]);
                self.send_now(other, Request::Run(workflow));
            }
        }
    }

    /// Adds the steps with which users react to an execution that may have stopped.
    fn follow_up(&mut self, deployment: Deployment, stopped: &Workflow) {
        if self.chance(0.4) {
            let any_workflow = self.workflow(deployment);
            let workflow = self.pick(&[stopped.clone(), Workflow::Install, Workflow::Rollback, any_workflow]);
            self.send_now(deployment, Request::Run(workflow));
            if self.chance(0.3) {
                self.race_with_next();
            }
        }
        if self.chance(0.6) {
            self.send_now(deployment, Request::Resume(stopped.id().to_owned()));
        }
    }

    fn earlier_workflows(&self, deployment: Deployment) -> Vec<String> {
        let mut workflows = vec![Workflow::Install.id().to_owned()];
        for line in &self.scenario.lines {
            if let Line::User(step) = line
                && let Request::Run(workflow) = &step.request
                && step.deployment == deployment
            {
                workflows.push(workflow.id().to_owned());
            }
        }
        workflows
    }

    fn workflow(&mut self, deployment: Deployment) -> Workflow {
        match self.random.random_range(0..20) {
            0 | 1 => Workflow::Install,
            2..=4 => Workflow::Uninstall,
            5 => Workflow::Reinstall,
            6 => self.pick(&[Workflow::Restart, Workflow::Restart, Workflow::Rollback]),
            7..=9 => Workflow::Heal(self.reinstall(deployment)),
            10..=13 => Workflow::Scale {
                entity: self.scalable_entity(deployment),
                delta: self.pick(&[1, 1, -1]),
            },
            _ => Workflow::Update(Change {
                version: self.pick(&[None, Some(0), Some(1), Some(1), Some(2), Some(2)]),
                region: self.pick(&[None, None, Some(Region::East), Some(Region::West), Some(Region::West)]),
                reinstall: self.reinstall(deployment),
                install_first: self.chance(0.15),
            }),
        }
    }

    fn reinstall(&mut self, deployment: Deployment) -> Reinstall {
        match self.random.random_range(0..10) {
            0..=2 => Reinstall::Unspecified,
            3..=5 => Reinstall::Allow,
            6 => Reinstall::Force,
            7 => Reinstall::Skip,
            _ => Reinstall::Named(self.node(deployment)),
        }
    }

    fn scalable_entity(&mut self, deployment: Deployment) -> String {
        let node = self.node(deployment);
        let is_grouped = self.scenario.node(&node).unwrap().is_grouped;
        match is_grouped && self.chance(0.7) {
            true => GROUP.to_owned(),
            false => node,
        }
    }

    /// Returns an operation and its node that the workflow may call, also in a component or a shared deployment.
    fn likely_call(&mut self, deployment: Deployment, workflow: &Workflow) -> (Operation, String) {
        use Operation::{Configure, Create, Delete, Establish, Heal, Postconfigure, Start, Stop, Unlink, Update};
        let installing = [Create, Create, Configure, Postconfigure, Start, Establish];
        let uninstalling = [Stop, Unlink, Delete, Delete];
        let operations = match workflow {
            Workflow::Install => installing.to_vec(),
            Workflow::Uninstall | Workflow::Rollback | Workflow::Scale { delta: ..0, .. } => uninstalling.to_vec(),
            Workflow::Scale { .. } => [&installing[..], &[Delete]].concat(),
            Workflow::Restart => vec![Stop, Start],
            Workflow::Reinstall => [&installing[..], &uninstalling].concat(),
            Workflow::Heal(_) => [&installing[..], &uninstalling, &[Heal, Heal]].concat(),
            Workflow::Update(_) => [&installing[..], &uninstalling, &[Update, Update, Update]].concat(),
        };
        let is_reached = |node: &&Node| match node.blueprint {
            Blueprint::App | Blueprint::Child => deployment != Deployment::Shared,
            Blueprint::Shared => deployment == Deployment::Shared || self.scenario.has(Feature::OnDemand),
        };
        let mut calls = Vec::new();
        for node in self.scenario.nodes().filter(is_reached) {
            let is_scaled = matches!(workflow, Workflow::Scale { entity, .. } if *entity == node.name);
            let weight = if is_scaled { 5 } else { 1 };
            for operation in operations.iter().filter(|operation| implements(node, **operation)) {
                calls.extend(vec![(*operation, node.name.clone()); weight]);
            }
        }
        self.pick(&calls)
    }
}

fn implements(node: &Node, operation: Operation) -> bool {
    let has_connections = !node.connections.is_empty();
    match operation {
        Operation::Create | Operation::Start | Operation::Delete => node.kind.has_resource(),
        Operation::Establish | Operation::Unlink => has_connections,
        Operation::Postconfigure => has_connections && node.operations.contains(&operation),
        _ => node.operations.contains(&operation),
    }
}
