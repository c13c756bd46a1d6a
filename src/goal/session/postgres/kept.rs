//! A session that is kept for the rechecks of one goal, and asks about many subjects by one statement.
//!
//! Each question has a transaction of its own, which is undone: it sees what is true now, and what it set is gone.

use super::super::{Problem, plain, recheck_text, recheck_values, run_time};
use super::{Door, Failed, Trace, add, away, begin, clock, close, open};
use crate::goal::Goal;
use crate::goal::value::Value;
use crate::model::Millis;
use crate::model::finding::Subject;
use sqlx::postgres::PgArguments;
use sqlx::{Arguments as _, PgConnection};
use std::time::{Duration, Instant};

/// Longest life of one: a name may lead to another server by now, while the old one still answers.
const LIFE: Duration = Duration::from_secs(5);

/// A session between two questions.
pub struct Kept {
    connection: PgConnection,
    /// Where the database was when it was opened.
    place: Option<(String, u16)>,
    opened: Instant,
}

impl Kept {
    pub async fn close(self) {
        close(self.connection).await;
    }
}

/// Whether the goal returns each of these, in their order. The session is in `kept` afterwards only if all went well;
/// `trace` is to be the same as long as it is.
pub async fn recheck(
    door: &Door,
    goal: &Goal,
    subjects: &[Subject],
    kept: &mut Option<Kept>,
    timeout: Millis,
    trace: &Trace,
) -> Result<Vec<bool>, Problem> {
    let place = door.place();
    if let Some(old) = kept.take_if(|one| one.place != place || one.opened.elapsed() > LIFE) {
        old.close().await;
    }
    let asked = async {
        let mut session = match kept.take() {
            Some(mut session) => {
                begin(&mut session.connection, door.fleet, timeout).await?;
                session
            }
            None => Kept { connection: open(door, timeout, trace).await?, place, opened: Instant::now() },
        };
        let now = clock(&mut session.connection, door.fleet).await?;
        let (text, arguments) = question(goal, subjects, now)?;
        let asked = sqlx::query_scalar_with(run_time(text), arguments).persistent(false);
        let found = asked.fetch_all(&mut session.connection).await?;
        sqlx::raw_sql("/* goal.rollback */ ROLLBACK").execute(&mut session.connection).await?;
        *kept = Some(session);
        Ok(found)
    };
    asked.await.map_err(|failed| match failed {
        Failed::Problem(problem) => problem,
        Failed::Sql(error, _) => away(&error),
    })
}

/// The question for one subject, run once for each: a value in which they differ is bound as an array, and stands in the
/// text as one element of it. `OFFSET 0` keeps the planner from making a join of it, which would compute the whole goal.
fn question(goal: &Goal, subjects: &[Subject], now: Millis) -> Result<(String, PgArguments), Failed> {
    let each: Vec<Vec<Value>> =
        subjects.iter().map(|subject| recheck_values(goal, subject, now)).collect::<Result<_, _>>()?;
    let (mut arguments, mut arrays) = (PgArguments::default(), Vec::new());
    for (index, first) in each.first().into_iter().flatten().enumerate() {
        let values: Vec<_> = each.iter().map(|values| values.get(index)).collect();
        if values.iter().all(|value| *value == Some(first)) {
            add(&mut arguments, first)?;
        } else {
            add_array(&mut arguments, &values)?;
            arrays.push(index + 1);
        }
    }
    let (one, _) = recheck_text(goal, |number| {
        if arrays.contains(&number) { format!("(${number}[trued_asked.n])") } else { plain(number) }
    });
    let text = format!(
        "/* goal.rechecks {} */ SELECT EXISTS (SELECT FROM ({one}\n) AS one OFFSET 0) \
           FROM generate_series(1, {}) AS trued_asked (n) ORDER BY trued_asked.n",
        goal.name,
        subjects.len()
    );
    Ok((text, arguments))
}

/// What names subjects: all numbers, or all texts.
fn add_array(arguments: &mut PgArguments, values: &[Option<&Value>]) -> Result<(), sqlx::Error> {
    let (mut numbers, mut texts) = (Vec::new(), Vec::new());
    for value in values {
        match value {
            Some(Value::Integer(number)) if texts.is_empty() => numbers.push(*number),
            Some(Value::Text(text)) if numbers.is_empty() => texts.push(text.as_str()),
            _ => return Err(sqlx::Error::Encode("the subjects are not of one kind".into())),
        }
    }
    if texts.is_empty() { arguments.add(numbers) } else { arguments.add(texts) }.map_err(sqlx::Error::Encode)
}
