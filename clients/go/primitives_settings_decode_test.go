package tenure

import (
	"encoding/json"
	"math/big"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

type tier struct {
	Price    float64
	Discount float64
}

type Billing struct{ Currency string }

type region struct{ Zone, Country string }

// retries decodes itself in the usual way, which relies on its defaults.
type retries struct {
	Count   int
	Delays  []int
	Budget  *big.Int
	timeout time.Duration
}

func (r *retries) UnmarshalJSON(text []byte) error {
	type plain retries
	return json.Unmarshal(text, (*plain)(r))
}

type pricing struct {
	Billing
	*region
	Margin   float64
	Limit    int    `json:"max_items,omitempty"`
	Serial   uint64 `json:",string"`
	Secret   string `json:"-"`
	Standard tier
	Premium  *tier
	Trial    *tier
	Optional *tier
	ByName   map[string]tier
	Ladder   []tier
	Window   [2]int
	Extra    any
	Plugin   any
	Raw      json.RawMessage
	Since    time.Time
	TimeZone *time.Location
	Gateway  netip.Addr
	Budget   *big.Int
	Retries  retries
	hidden   int
}

func initialPricing() pricing {
	premium := &tier{20, 0.2}
	return pricing{
		Billing: Billing{"EUR"}, region: &region{"west", "FR"},
		Margin: 0.1, Limit: 5, Serial: 1, Secret: "secret", hidden: 7,
		Standard: tier{10, 0.1}, Premium: premium, Trial: premium,
		ByName: map[string]tier{"old": {1, 0.5}}, Ladder: []tier{{1, 0.5}, {2, 0.5}}, Window: [2]int{9, 17},
		Extra: map[string]any{"old": []any{1}}, Plugin: &tier{3, 0.3}, Raw: json.RawMessage(`"initial"`),
		Since: time.Unix(1, 0), TimeZone: time.Local, Gateway: netip.MustParseAddr("10.0.0.1"),
		Budget: big.NewInt(1000), Retries: retries{3, []int{1, 2}, big.NewInt(10), time.Second},
	}
}

func TestAVersionChangesOnlyWhatItNames(t *testing.T) {
	t.Parallel()
	for content, change := range map[string]func(*pricing){
		` {} `:                        func(*pricing) {},
		`{"margin": 0.25}`:            func(p *pricing) { p.Margin = 0.25 },
		`{"MARGIN": 0}`:               func(p *pricing) { p.Margin = 0 },
		`{"max_items": 6}`:            func(p *pricing) { p.Limit = 6 },
		`{"serial": "9"}`:             func(p *pricing) { p.Serial = 9 },
		`{"currency": "USD"}`:         func(p *pricing) { p.Currency = "USD" },
		`{"zone": "east"}`:            func(p *pricing) { p.Zone = "east" },
		`{"standard": {"price": 11}}`: func(p *pricing) { p.Standard.Price = 11 },

		`{"premium": {"price": 21}}`: func(p *pricing) { p.Premium = &tier{21, 0.2} },
		`{"optional": {"price": 1}}`: func(p *pricing) { p.Optional = &tier{Price: 1} },
		`{"plugin": {"price": 4}}`:   func(p *pricing) { p.Plugin = &tier{4, 0.3} },

		`{"byName": {}}`:                    func(p *pricing) { p.ByName = map[string]tier{} },
		`{"byName": {"new": {"price": 2}}}`: func(p *pricing) { p.ByName = map[string]tier{"new": {Price: 2}} },
		`{"byName": {"old": {"price": 2}}}`: func(p *pricing) { p.ByName = map[string]tier{"old": {2, 0.5}} },
		`{"ladder": [{"price": 3}]}`:        func(p *pricing) { p.Ladder = []tier{{Price: 3}} },
		`{"window": [0, 24]}`:               func(p *pricing) { p.Window = [2]int{0, 24} },
		`{"extra": {"new": null}}`:          func(p *pricing) { p.Extra = map[string]any{"new": nil} },

		`{"premium": null, "byName": null}`: func(p *pricing) { p.Premium, p.ByName = nil, nil },
		`{"ladder": null, "plugin": null}`:  func(p *pricing) { p.Ladder, p.Plugin = nil, nil },

		`{"raw": [1e999]}`:                  func(p *pricing) { p.Raw = json.RawMessage(`[1e999]`) },
		`{"since": "2030-01-01T00:00:00Z"}`: func(p *pricing) { p.Since = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC) },
		`{"gateway": "::1"}`:                func(p *pricing) { p.Gateway = netip.IPv6Loopback() },
		`{"budget": 2000}`:                  func(p *pricing) { p.Budget = big.NewInt(2000) },
		`{"retries": {"delays": [5]}}`:      func(p *pricing) { p.Retries.Delays = []int{5} },
		`{"retries": {"budget": 20}}`:       func(p *pricing) { p.Retries.Budget = big.NewInt(20) },
		`{"retries": {"cont": 1}}`:          func(*pricing) {}, // the type decides
	} {
		t.Run(content, func(t *testing.T) {
			initial, want := initialPricing(), initialPricing()
			change(&want)

			got, unknown, err := decodeSettings(content, initial)

			check(t, err)
			if !reflect.DeepEqual(got, want) || len(unknown) > 0 {
				t.Errorf("got %+v with the unknown fields %q,\nnot %+v", got, unknown, want)
			}
			if !reflect.DeepEqual(initial, initialPricing()) {
				t.Errorf("the initial value has changed to %+v", initial)
			}
		})
	}
}

func TestABadVersionIsRefusedWithItsReason(t *testing.T) {
	t.Parallel()
	for content, reason := range map[string]string{
		``:                       "not valid JSON",
		`{"margin": 0.25`:        "not valid JSON",
		`{} {}`:                  "after top-level value",
		`{}]`:                    "after top-level value",
		"{\"zone\": \"\xff\"}":   "not valid UTF-8",
		`[]`:                     "cannot unmarshal array",
		`{"margin": "0,30"}`:     "cannot unmarshal string",
		`{"max_items": 1.5}`:     "cannot unmarshal number",
		`{"standard": 1}`:        "cannot unmarshal number",
		`{"gateway": "nowhere"}`: "ParseAddr",
		`{"window": [9]}`:        "`window` must have 2 elements, not 1",
		`{"window": [1, 2, 3]}`:  "`window` must have 2 elements, not 3",

		` null `:                       "it is null",
		`{"margin": null}`:             "`margin` cannot be null",
		`{"standard": null}`:           "`standard` cannot be null",
		`{"since": null}`:              "`since` cannot be null",
		`{"zone": null}`:               "`zone` cannot be null",
		`{"premium": {"price": null}}`: "`premium.price` cannot be null",
		`{"byName": {"a": null}}`:      "`byName.a` cannot be null",
		`{"window": [1, null]}`:        "`window[1]` cannot be null",

		`{"margn": 1}`:                     "`margn` looks like a misspelt `Margin`",
		`{"MRAGIN": 1}`:                    "misspelt `Margin`",
		`{"margins_": 1}`:                  "misspelt `Margin`",
		`{"märgín": 1}`:                    "misspelt `Margin`",
		`{"maxItems": 1}`:                  "misspelt `max_items`",
		`{"curency": "USD"}`:               "misspelt `Currency`",
		`{"county": "DE"}`:                 "misspelt `Country`",
		`{"standard": {"prize": 1}}`:       "`standard.prize` looks like",
		`{"optional": {"prize": 1}}`:       "`optional.prize` looks like",
		`{"plugin": {"prize": 1}}`:         "`plugin.prize` looks like",
		`{"byName": {"a": {"prize": 1}}}`:  "`byName.a.prize` looks like",
		`{"ladder": [{}, {"discont": 1}]}`: "`ladder[1].discont` looks like",
	} {
		t.Run(content, func(t *testing.T) {
			initial := initialPricing()

			_, _, err := decodeSettings(content, initial)

			if err == nil || !strings.Contains(err.Error(), reason) {
				t.Errorf("got %v, not %q", err, reason)
			}
			if !reflect.DeepEqual(initial, initialPricing()) {
				t.Errorf("the initial value has changed to %+v", initial)
			}
		})
	}
}

func TestAFieldThatIsOnlyUnknownIsReported(t *testing.T) {
	t.Parallel()
	for content, want := range map[string][]string{
		`{"shipping": null, "colour": 1}`:            {"colour", "shipping"},
		`{"margin": 0.1, "margin2": 1}`:              {"margin2"}, // the similar field is not missing
		`{"margin123": 1}`:                           {"margin123"},
		`{"prize": 1}`:                               {"prize"}, // the similar field is in another struct
		`{"secret": "x", "hidden": 1, "limit": 1}`:   {"hidden", "limit", "secret"},
		`{"billing": {"currency": "USD"}}`:           {"billing"},
		`{"standard": {"tax": 1, "price": 10}}`:      {"standard.tax"},
		`{"byName": {"a": {"tax": 1, "price": 10}}}`: {"byName.a.tax"},
	} {
		t.Run(content, func(t *testing.T) {
			got, unknown, err := decodeSettings(content, initialPricing())

			check(t, err)
			if !slices.Equal(unknown, want) || got.Secret != "secret" || got.hidden != 7 || got.Limit != 5 {
				t.Errorf("got %+v with the unknown fields %q", got, unknown)
			}
		})
	}
}

func TestADecodedValueSharesOnlyWhatCannotBeDecoded(t *testing.T) {
	t.Parallel()
	initial := initialPricing()
	got, _, err := decodeSettings(`{}`, initial)
	check(t, err)

	got.Zone, got.Premium.Price, got.Ladder[0].Price, got.Raw[1] = "", 0, 0, 0
	got.Extra.(map[string]any)["old"].([]any)[0] = 0
	clear(got.ByName)

	if !reflect.DeepEqual(initial, initialPricing()) || got.TimeZone != time.Local {
		t.Errorf("the initial value is %+v, and the time zone is %v", initial, got.TimeZone)
	}
}

func TestFieldsHideEachOtherAsInEncodingJSON(t *testing.T) {
	t.Parallel()
	type Left struct{ Tie, Deep, Tag int }
	type Right struct {
		Tie    int
		Tagged int `json:"Tag"`
	}
	type Both struct {
		Left
		*Right
		*Both
		Billing `json:"billing"`
		Deep    int
		DEEP    int
		Dash    int `json:"-,"`
	}
	content := `{"Tie": 1, "Deep": 2, "DEEP": 3, "Tag": 4, "-": 5, "billing": {"currency": "USD"}}`
	var want Both
	check(t, json.Unmarshal([]byte(content), &want))

	got, unknown, err := decodeSettings(content, Both{})

	check(t, err)
	if !reflect.DeepEqual(got, want) || !slices.Equal(unknown, []string{"Tie"}) {
		t.Errorf("got %+v with the unknown fields %q", got, unknown)
	}
}

func TestSettingsNeedNotBeAStruct(t *testing.T) {
	t.Parallel()
	decodesTo(t, `null`, "initial", "null")
	decodesTo(t, ``, "initial", "")
	decodesTo(t, `7`, 1, 7)
	decodesTo(t, `"warning"`, HealthPassing, HealthWarning)
	decodesTo(t, `[3]`, []int{1, 2}, []int{3})
	decodesTo(t, `{"2": 2}`, map[int]int{1: 1}, map[int]int{2: 2})
	decodesTo(t, `{"price": 2}`, &tier{1, 0.5}, &tier{2, 0.5})
	decodesTo(t, `{"price": 2}`, (*tier)(nil), &tier{Price: 2})
	decodesTo[any](t, `[true]`, nil, []any{true})
}

func TestAStructInAMapStartsFromTheInitialOneWithItsKey(t *testing.T) {
	t.Parallel()
	type shop struct {
		Margin float64
		Tiers  map[int]*tier
		Raw    json.RawMessage
	}
	initial := func() map[string]shop {
		return map[string]shop{
			"eu": {Margin: 0.2, Tiers: map[int]*tier{1: {1, 0.1}, 2: {2, 0.2}, 3: {3, 0.3}}},
			"us": {Margin: 0.3},
		}
	}
	given := initial()

	content := `{"eu": {"tiers": {"1": {"price": 5}, "2": null, "4": {"price": 4}}, "raw": {"b": 1, "a": 2}}, "uk": {}}`
	decodesTo(t, content, given, map[string]shop{
		"eu": {0.2, map[int]*tier{1: {5, 0.1}, 2: nil, 4: {Price: 4}}, json.RawMessage(`{"b": 1, "a": 2}`)},
		"uk": {},
	})

	if !reflect.DeepEqual(given, initial()) {
		t.Errorf("the initial value has changed to %+v", given)
	}
}

func decodesTo[T any](t *testing.T, content string, initial, want T) {
	t.Helper()
	got, _, err := decodeSettings(content, initial)
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%s gives %v and %v, not %v", content, got, err, want)
	}
}

func TestAnInitialValueThatContainsItselfIsRefused(t *testing.T) {
	t.Parallel()
	type node struct{ Left, Right *node }
	loop := new(node)
	loop.Left, loop.Right = loop, loop

	_, err := FollowSettings(t.Context(), connect(t), unique(), loop)

	wants(t, err, ErrInvalid)
}

func TestATypeWithUnmarshalJSONFromDecodesItself(t *testing.T) {
	type fees struct{ Fixed *amount }
	initial := fees{&amount{30}}

	value, unknownFields, err := decodeSettings(`{"fixed": {"cents": 35}}`, initial)

	check(t, err)
	if value.Fixed.cents != 35 || initial.Fixed.cents != 30 || len(unknownFields) > 0 {
		t.Fatal(value.Fixed, initial.Fixed, unknownFields)
	}
}
