//! Changes of the configuration, and the exchange of seats between priority levels.

use super::config::{FlowSchema, PriorityLevel, mandatory};
use super::shares::{Bounds, Claim, divide};
use super::{Level, Limiter};
use std::time::Duration;

impl Limiter {
    /// Changes the configuration. Missing mandatory objects are added, schemas without a level ignored. Requests stay at their level,
    /// even if that is deleted.
    pub(crate) fn configure(
        &mut self,
        mut levels: Vec<PriorityLevel>,
        mut schemas: Vec<FlowSchema>,
        now: Duration,
    ) {
        let (mandatory_levels, mandatory_schemas) = mandatory();
        for level in mandatory_levels {
            if !levels.iter().any(|other| other.name == level.name) {
                levels.push(level);
            }
        }
        for schema in mandatory_schemas {
            if !schemas.iter().any(|other| other.name == schema.name) {
                schemas.push(schema);
            }
        }
        for level in self.levels.values_mut() {
            level.is_deleted = true;
            level.statistics.values_mut().for_each(|statistics| statistics.is_configured = false);
        }
        for config in levels {
            match self.levels.get_mut(&config.name) {
                Some(level) => {
                    level.queues.configure(config.response);
                    level.config = config;
                    level.is_deleted = false;
                }
                None => {
                    self.levels.insert(config.name.clone(), Level::new(config, now));
                }
            }
        }
        schemas.retain(|schema| match self.levels.get_mut(&schema.level) {
            Some(level) if !level.is_deleted => {
                level.statistics.entry(schema.name.clone()).or_default().is_configured = true;
                true
            }
            _ => false,
        });
        schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        self.schemas = schemas;
        for level in self.levels.values_mut() {
            level.statistics.retain(|_, statistics| statistics.is_configured || statistics.requests > 0);
        }
        self.share();
        self.adjust(now);
    }

    /// Divides the seats by the shares of the levels.
    fn share(&mut self) {
        let shares: u64 = self.levels.values().map(|level| u64::from(level.config.shares)).sum();
        for level in self.levels.values_mut() {
            level.bounds = Bounds::new(&level.config, self.seats, shares);
        }
    }

    /// Lends seats of idle levels to busy ones.
    pub(super) fn adjust(&mut self, now: Duration) {
        let count = self.levels.len();
        self.levels
            .retain(|_, level| !level.is_deleted || level.queues.waiting > 0 || level.queues.seats > 0);
        if self.levels.len() < count {
            self.share();
        }
        let mut seats: u32 = self.levels.values().map(|level| level.bounds.nominal).sum();
        let mut claims = Vec::new();
        for level in self.levels.values_mut() {
            level.demand.adjust(now);
            let (bounds, statistics) = (level.bounds, level.demand.statistics);
            if level.is_exempt() {
                level.limit = statistics.high_watermark.max(bounds.lower);
                level.target = level.limit.into();
                seats = seats.saturating_sub(level.limit);
            } else {
                let (high_watermark, smoothed) = (statistics.high_watermark, statistics.smoothed);
                claims.push(Claim { bounds, high_watermark, smoothed });
            }
        }
        let (limits, fraction) = divide(seats, &claims);
        self.fair_fraction = fraction;
        let limited = self.levels.values_mut().filter(|level| !level.is_exempt());
        for ((level, claim), limit) in limited.zip(&claims).zip(limits) {
            level.limit = limit;
            level.target = claim.target();
            level.queues.set_limit(limit, now);
            level.dispatch(&mut self.requests, &mut self.started, now);
        }
    }
}
