package orders

import (
	"errors"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
)

// TestStaleOrderHint checks that the error for an old order names the command that creates it
// again.
func TestStaleOrderHint(t *testing.T) {
	for _, code := range []client.Code{"order_number", "order_expired", "order_units", "order_cluster", client.CodePatternMismatch} {
		err := staleOrderError(&client.Error{Code: code, Message: "no", ReturnCode: 163}, &order.Order{Kind: order.Enroll})
		var apiError *client.Error
		if !errors.As(err, &apiError) || !strings.Contains(apiError.Hint, "create it again (`tumbler tke enroll`)") || apiError.ReturnCode != 163 {
			t.Errorf("code %s: got error %+v", code, err)
		}
	}
	open := &client.Error{Code: client.CodeRotationOpen, Message: "no"}
	if err := staleOrderError(open, &order.Order{Kind: order.Enroll}); err != error(open) {
		t.Error(err)
	}
}
