package tenure

import "testing"

func TestAResultIsStoredOnlyIfItSurvivesDecoding(t *testing.T) {
	type unsorted struct{ B, A int64 }

	for _, depth := range []int{0, 2 * depthMax} {
		var kept, rounded any = unsorted{1, 2}, unsorted{1<<60 + 1, 2}
		for range depth {
			kept, rounded = []any{kept}, []any{rounded}
		}

		_, _, _, keptErr := encodeResult(kept)
		_, _, _, roundedErr := encodeResult(rounded)

		if keptErr != nil || roundedErr == nil {
			t.Errorf("at depth %d: %v, and %v", depth, keptErr, roundedErr)
		}
	}
}
