//! The tables of `tenure-bench compare`. Each row has Tenure's result, etcd's result, and the
//! project's goal for Tenure.

/// The unit of most rows: operations per second of server CPU time.
pub(crate) const PER_CPU: &str = "op/server CPU s";

struct Row {
    label: String,
    unit: &'static str,
    tenure: f64,
    etcd: f64,
    /// The goal for Tenure's result, and whether it is met.
    goal: Option<(String, bool)>,
}

/// Rows are printed to standard error as they are added, and as a Markdown table at the end.
#[derive(Default)]
pub(crate) struct Table {
    rows: Vec<Row>,
}

impl Table {
    /// Adds a row where higher is better. The goal is at least `factor` times etcd's result.
    pub(crate) fn at_least(
        &mut self,
        label: &str,
        unit: &'static str,
        tenure: f64,
        etcd: f64,
        factor: f64,
    ) {
        let met = tenure >= etcd * factor;
        self.push(Row {
            label: label.into(),
            unit,
            tenure,
            etcd,
            goal: Some((format!("at least {factor}x"), met)),
        });
    }

    /// Adds a row where lower is better. The goal is at most `factor` times etcd's result.
    pub(crate) fn at_most(
        &mut self,
        label: &str,
        unit: &'static str,
        tenure: f64,
        etcd: f64,
        factor: f64,
    ) {
        let met = tenure <= etcd * factor;
        self.push(Row {
            label: label.into(),
            unit,
            tenure,
            etcd,
            goal: Some((format!("at most {factor}x"), met)),
        });
    }

    /// Adds a row whose goal is at most `limit`, regardless of etcd's result.
    pub(crate) fn below(
        &mut self,
        label: &str,
        unit: &'static str,
        tenure: f64,
        etcd: f64,
        limit: f64,
    ) {
        let met = tenure <= limit;
        let goal = Some((format!("at most {limit:.3} {unit}"), met));
        self.push(Row { label: label.into(), unit, tenure, etcd, goal });
    }

    /// A row without a goal.
    pub(crate) fn add(&mut self, label: &str, unit: &'static str, tenure: f64, etcd: f64) {
        self.push(Row { label: label.into(), unit, tenure, etcd, goal: None });
    }

    fn push(&mut self, row: Row) {
        let goal = match &row.goal {
            Some((goal, true)) => format!(" ({goal}: met)"),
            Some((goal, false)) => format!(" ({goal}: MISSED)"),
            None => String::new(),
        };
        eprintln!(
            "  {}: tenure {:.3}, etcd {:.3} {}{goal}",
            row.label, row.tenure, row.etcd, row.unit
        );
        self.rows.push(row);
    }

    pub(crate) fn print(&self) {
        println!("| what | tenure | etcd | unit | tenure / etcd | goal | met |");
        println!("|---|---|---|---|---|---|---|");

        for r in &self.rows {
            let (goal, met) = match &r.goal {
                Some((goal, met)) => (goal.as_str(), if *met { "yes" } else { "**no**" }),
                None => ("-", "-"),
            };
            let tenure = number(r.tenure);
            let etcd = number(r.etcd);
            let ratio = r.tenure / r.etcd;
            let ratio = if ratio.is_finite() { format!("{ratio:.2}") } else { "-".to_owned() };
            println!("| {} | {tenure} | {etcd} | {} | {ratio} | {goal} | {met} |", r.label, r.unit);
        }
    }
}

fn number(n: f64) -> String {
    match n {
        n if !n.is_finite() => "-".into(),
        0.0 => "0".into(),
        n if n >= 100.0 => format!("{n:.0}"),
        n if n >= 1.0 => format!("{n:.2}"),
        n => format!("{n:.3}"),
    }
}

pub(crate) fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}
