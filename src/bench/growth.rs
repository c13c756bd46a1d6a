//! How the cost of goals grows with the fleet: the same measurement over one fleet after the other, each in a database
//! of its own.

use super::goals::{self, Cost, Costs};
use super::meter::ratio;
use crate::database::Database;
use crate::database::sample::Sample;
use serde::Serialize;

/// One fleet, and what its goals cost.
#[derive(Debug, Clone, Serialize)]
pub struct Size {
    /// Repositories.
    pub repositories: i64,
    /// What is measured.
    #[serde(flatten)]
    pub costs: Costs,
}

/// One figure over all sizes.
#[derive(Debug, Clone, Serialize)]
pub struct Growth {
    /// Of what.
    pub name: String,
    /// With each size, in milliseconds.
    pub ms: Vec<f64>,
    /// From the first size to the last: 0 where the fleet's size does not matter, 1 where ten times the fleet costs ten
    /// times as much. None: there is one size alone.
    pub slope: Option<f64>,
}

/// Makes a fleet of 300 fileservers in an empty database.
///
/// # Errors
/// When the engine fails.
pub async fn make(db: &Database, repositories: i64, say: impl Fn(i64)) -> anyhow::Result<()> {
    let sample = Sample { repositories, fileservers: 300, racks: 30, wanted: 3, stale: 100, seed: 1 };
    Ok(sample.make(db, say).await?)
}

/// Measures the shipped goals over a fleet of so many repositories.
///
/// # Errors
/// When the engine fails, or a goal does not finish.
pub async fn measure(db: &Database, repositories: i64, rounds: u32) -> anyhow::Result<Size> {
    let costs = Box::pin(goals::measure(db, rounds, &goals::chosen(db, &[])?)).await?;
    Ok(Size { repositories, costs })
}

/// Each goal, the suspects, and all together by the clock and by the processors' time.
#[must_use]
pub fn over(sizes: &[Size]) -> Vec<Growth> {
    let Some(last) = sizes.last() else { return Vec::new() };
    let figure = |name: &str, of: &dyn Fn(&Costs) -> Option<f64>| {
        let ms: Option<Vec<f64>> = sizes.iter().map(|size| of(&size.costs)).collect();
        ms.map(|ms| Growth { name: name.to_owned(), slope: slope(sizes, &ms), ms })
    };
    let named = |name: &str| {
        figure(name, &|costs| costs.goals.iter().find(|cost| cost.name == name).map(|cost| cost.median_ms))
    };
    let goals = last.costs.goals.iter().filter_map(|cost: &Cost| named(&cost.name));
    let whole = [
        figure("suspects", &|costs| Some(costs.suspects.median_ms)),
        figure("total", &|costs| Some(costs.total.median_ms)),
        figure("total, of processors", &|costs| costs.total.cpu_ms),
    ];
    goals.chain(whole.into_iter().flatten()).collect()
}

fn slope(sizes: &[Size], ms: &[f64]) -> Option<f64> {
    let larger = ratio(sizes.last()?.repositories, sizes.first()?.repositories);
    let dearer = ms.last()? / ms.first()?;
    (larger > 1.0 && dearer.is_finite() && dearer > 0.0).then(|| dearer.ln() / larger.ln())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(repositories: i64, goal: f64, cpu_ms: Option<f64>) -> Size {
        let cost = |name: &str, median_ms| Cost { name: name.to_owned(), median_ms, rows: 0, cpu_ms };
        let costs = Costs {
            goals: vec![cost("a", goal)],
            suspects: cost("suspects", 5.0),
            total: cost("total", 0.0),
        };
        Size { repositories, costs }
    }

    #[test]
    fn a_slope_is_one_where_cost_follows_the_fleet_and_none_where_nothing_can_be_said() {
        let slopes = |sizes: &[Size]| -> Vec<_> {
            let rounded = |slope: f64| format!("{slope:.1}");
            over(sizes).into_iter().map(|one| (one.name, one.slope.map(rounded))).collect()
        };
        let one = |name: &str, slope: Option<&str>| (name.to_owned(), slope.map(ToOwned::to_owned));
        let sizes = [size(1_000, 2.0, None), size(10_000, 9.0, None), size(100_000, 200.0, Some(1.0))];
        assert_eq!(slopes(&sizes), [one("a", Some("1.0")), one("suspects", Some("0.0")), one("total", None)]);
        assert_eq!(slopes(&sizes[..1]), [one("a", None), one("suspects", None), one("total", None)]);
        assert!(slopes(&[]).is_empty());
    }
}
