//! Numbers: integers in digits, others as by Go's `strconv.FormatFloat(f, 'g', -1, 64)`.

use serde_json::Number;

/// Go's JSON writes larger numbers with an exponent, and YAML does not read those as integers.
const WHOLE: f64 = 1e21;

pub(super) fn write(number: &Number) -> String {
    match number.as_f64() {
        Some(float) if number.is_f64() => of_float(float),
        _ => number.to_string(),
    }
}

fn of_float(float: f64) -> String {
    // JSON writes an integer without a point, and it is read back as an integer if it fits into 64 bits.
    if float.fract() == 0.0 && float.abs() < WHOLE {
        let whole = float as i128;
        if i64::try_from(whole).is_ok() || u64::try_from(whole).is_ok() {
            return whole.to_string();
        }
    }
    let shortest = format!("{float:e}");
    let Some((mantissa, exponent)) = shortest.split_once('e') else { return shortest };
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{mantissa}e{sign}{:02}", exponent.abs())
        }
        _ => float.to_string(),
    }
}
