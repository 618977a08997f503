package ep11

// SmallToken is the label of a token that has room for 5 objects.
const SmallToken = "small"

func init() {
	objectLimit = func(label string) int {
		if label == SmallToken {
			return 5
		}
		return maxObjects
	}
}
