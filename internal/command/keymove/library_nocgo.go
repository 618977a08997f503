//go:build !cgo

package keymove

import (
	"context"
	"errors"
)

// OpenSource needs C code, which this program lacks.
func OpenSource(context.Context, string, string, func(bool) (string, error), func(error)) (*Token, error) {
	return nil, errors.New("this program cannot load a PKCS #11 library: " +
		"install the package tumbler-cards, or run the program tumbler-cards of `make install` or `make cards`")
}
