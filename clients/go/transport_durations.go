package tenure

// Plain numbers are refused where a duration is meant, because Go reads Delay(600) as 600 ns.
//
// A parameter has the constraint Duration, so a plain number arrives as an int. Options that are
// types, such as TTL, cannot see that, and so each of them has a minimum of at least a second.

import "time"

// Duration is a time.Duration, such as 600 * time.Second, or the constant 0. A positive int has no
// unit, and is refused with ErrInvalid before it has any effect.
type Duration interface{ time.Duration | int }

// checkUnit refuses a plain number. A negative one means the same in every unit.
func checkUnit[D Duration](function string, duration D) error {
	if number, isPlain := any(duration).(int); isPlain && number > 0 {
		return invalid("%s needs a duration, but %d has no unit: write it like %[2]d * time.Second",
			function, number)
	}
	return nil
}

// wholeMillis returns a duration for a request.
func wholeMillis[D Duration](duration D) int64 { return time.Duration(duration).Milliseconds() }

// durationOption is the argument of an option that must not be negative, or why it is refused.
type durationOption struct {
	value time.Duration
	err   error
}

func newDurationOption[D Duration](function string, duration D) durationOption {
	value := time.Duration(duration)
	if value < 0 {
		return durationOption{err: invalid("%s must not be negative, but is %v", function, value)}
	}
	return durationOption{value, checkUnit(function, duration)}
}
