package tenure

import (
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"testing"
)

// amount defines its JSON with the methods of encoding/json/v2.
type amount struct{ cents int64 }

func (a amount) MarshalJSONTo(out *jsontext.Encoder) error {
	return jsonv2.MarshalEncode(out, map[string]int64{"cents": a.cents})
}

func (a *amount) UnmarshalJSONFrom(in *jsontext.Decoder) error {
	var fields map[string]int64
	err := jsonv2.UnmarshalDecode(in, &fields)
	a.cents = fields["cents"]
	return err
}

// serial has a method that encoding/json calls only through a pointer.
type serial struct{ number int }

func (s *serial) AppendText(text []byte) ([]byte, error) { return fmt.Append(text, s.number), nil }

func TestAResultThatEncodesItselfIsStored(t *testing.T) {
	_, body, decoded, err := encodeResult(amount{3000})

	if string(body) != `{"cents":3000}` || decoded.cents != 3000 || err != nil {
		t.Fatal(string(body), decoded, err)
	}
}

func TestAValueIsRefusedOnlyIfItsJSONHasNoContent(t *testing.T) {
	kept, keptErr := encodeJobResult(&serial{7})
	_, emptyErr := encodeJobResult(serial{7})

	if string(kept) != `"7"` || keptErr != nil || emptyErr == nil {
		t.Fatal(string(kept), keptErr, emptyErr)
	}
}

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
